"""Identifies the user of a request by the login cookie, and prevents cross-site request forgery (CSRF).

A logged-in browser's cookie is a token of the etcd API, so the login is valid on every member. Other browsers get a
random cookie. A request that changes data must carry a CSRF token (`change_token`) derived from the cookie. Pages of
other origins can read neither the cookie nor that token. A script that sends an Authorization header needs no CSRF
token. A browser also sends that header by itself after a login at /status, which a forged request could exploit. So a
change is always refused if Sec-Fetch-Site shows another origin.
"""

import secrets
from hashlib import blake2b
from typing import Any

from aiohttp import web

import raftkv
from raftkv.errors import InvalidAuthToken, InvalidRequest, PermissionDenied, RaftKVError
from raftkv.server.api.local import LocalApi
from raftkv.server.console.call import Json
from raftkv.server.protocols.http.auth import caller_of
from raftkv.server.protocols.http.cors import CHANGE_HEADER
from raftkv.server.transport.addresses import remote_address
from raftkv.server.transport.tls import common_name_of
from raftkv.wire.identity import ANONYMOUS, Caller, at_address


class BrowserSession:
    """The login state of the browser that sent one request: its cookie, its user and its CSRF token."""

    def __init__(self, api: LocalApi, request: web.BaseRequest) -> None:
        self._api = api
        self._request = request
        # The name includes the cluster id, because browsers share cookies among all ports of a host.
        self._cookie_name = f"raftkv-{api.view.header_ids[0]:x}"
        self._cookie = request.cookies.get(self._cookie_name, "")
        self._is_new = False
        self._is_by_cookie = False  # Whether the cookie has identified the caller.
        self._address = remote_address(request.transport)

    async def caller(self) -> Caller:
        """The user who sent the request. Raises RaftKVError if a login is required and there is no valid one."""
        access = self._api.service.access
        if not access.is_on:
            return at_address(ANONYMOUS, self._address)
        authorization = self._request.headers.get("Authorization")
        if self._has_login:
            # The cookie is tried before the Authorization header. A reverse proxy with its own login may put its own
            # credentials in that header on every request.
            try:
                caller = await self._check(f"Bearer {self._cookie}")
                self._is_by_cookie = True
                return caller
            except RaftKVError:
                if authorization is None:
                    raise
        return await self._check(authorization)

    async def _check(self, authorization: str | None) -> Caller:
        found = await caller_of(
            self._api.authenticator, authorization, common_name_of(self._request.transport), self._address
        )
        self._api.service.access.check_caller(*found)
        return at_address(found, self._address)

    def has_ended(self) -> bool:
        """Whether the login by which `caller` identified the user has become invalid since."""
        try:
            self._api.authenticator.caller(self._cookie if self._is_by_cookie else None)
        except InvalidAuthToken:
            return True
        return False

    @property
    def _has_login(self) -> bool:
        return "." in self._cookie  # A login token contains a dot, and a random cookie never does.

    def check_change(self) -> None:
        """Raises PermissionDenied if a page of another origin may have sent the request."""
        if self._request.headers.get("Sec-Fetch-Site", "same-origin") not in ("same-origin", "none"):
            raise PermissionDenied("a page of another origin may not change anything")
        if "Authorization" in self._request.headers and not self._has_login:
            return
        sent = self._request.headers.get(CHANGE_HEADER, "")
        if sent and not self._cookie:
            advice = "allow cookies for this site"
            if self._api.view.client_scheme == "https":
                advice = f"this member has TLS, so open the console with https://, also behind a proxy, and {advice}"
            raise PermissionDenied(f"the browser did not send the console's cookie: {advice}")
        if not self._cookie or not secrets.compare_digest(sent.encode(), self.change_token.encode()):
            raise PermissionDenied(
                f"a change needs the header {CHANGE_HEADER} with the change_token of /api/v1/session"
            )

    @property
    def change_token(self) -> str:
        if not self._cookie:
            self._set_cookie(secrets.token_urlsafe(24))
        return blake2b(self._cookie.encode(), digest_size=16, person=b"raftkv change").hexdigest()

    async def describe(self, body: Json) -> Json:
        """The answer of /api/v1/session."""
        view, access = self._api.view, self._api.service.access
        user = await self._user()
        if user is None and self._has_login and common_name_of(self._request.transport):
            # The login in the cookie is no longer valid. The cookie is replaced, so that the client certificate
            # identifies the user again.
            self._set_cookie(secrets.token_urlsafe(24))
            user = await self._user()
        status = view.status()
        return {
            "authentication": access.is_on,
            "user": user,
            "change_token": self.change_token,
            "member": status["name"],
            "cluster": status["cluster_name"],
            "version": raftkv.__version__,
            "tls": view.client_scheme == "https",
        }

    async def _user(self) -> str | None:
        """The user who sent the request; None without a valid login."""
        try:
            return (await self.caller()).user
        except RaftKVError:
            return None

    async def log_in(self, body: Json) -> Json:
        """Log in with the user and password in `body`, and set the cookie. Raises AuthFailed and other errors."""
        user, password = body.get("user"), body.get("password")
        if not isinstance(user, str) or not isinstance(password, str):
            raise InvalidRequest("a login needs user and password as text")
        authenticator = self._api.authenticator
        self._set_cookie(await authenticator.authenticate_browser(user, password, self._address))
        return await self.describe({}) | {"user": user}

    async def log_out(self, body: Json) -> Json:
        """Log out in this browser and on all members. `problem` says which login may still be valid."""
        problems = []
        if self._has_login:
            try:
                await self._api.authenticator.revoke(self._cookie)
            except RaftKVError as error:
                problems.append(f"The other members may accept this login until it expires: {error.message}.")
        self._set_cookie(secrets.token_urlsafe(24))
        session = await self.describe({})
        if user := session["user"]:
            # A server cannot make a browser forget a password or a certificate.
            reason = (
                "the browser or a proxy sends that login with each request. Quit the browser to make it forget a login"
                if "Authorization" in self._request.headers
                else "the browser or a proxy presents that user's client certificate. Remove the certificate there"
            )
            problems.append(f"A reload logs you in as {user} again, because {reason}.")
        # Without a user, the page shows its form, so that another user can log in.
        return session | {"user": None, "problem": " ".join(problems) or None}

    def _set_cookie(self, value: str) -> None:
        self._cookie, self._is_new = value, True

    def finish(self, response: web.StreamResponse) -> None:
        """Add the cookie if it has changed."""
        if self._is_new and not response.prepared:
            attributes: dict[str, Any] = {"httponly": True, "samesite": "Strict", "path": "/"}
            is_secure = self._api.view.client_scheme == "https"
            response.set_cookie(self._cookie_name, self._cookie, secure=is_secure, **attributes)
