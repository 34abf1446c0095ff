"""Finds what would make this member's next restart or join fail, while the member still serves.

Obstacles are not among the `errors` of the status, because programs take a member with errors for unhealthy.
`raftkv doctor` has the level and the repair of each cause.
"""

import os
import time
from typing import Final, Mapping, Sequence

from raftkv.errors import ConfigError
from raftkv.server.config.config import DaemonConfig
from raftkv.server.config.tls import join_context
from raftkv.server.store.store import Store
from raftkv.server.transport.addresses import split_address
from raftkv.server.transport.tls import TlsContexts, describe_tls_error
from raftkv.wire import causes
from raftkv.wire.rows import MemberRecord

# The checks of TLS can take 0.1 s of the event loop, with the system's CAs. So their result is kept for this long, or
# until a certificate is reloaded or expires.
TLS_PASSED_SECONDS: Final = 3600.0
TLS_FAILED_SECONDS: Final = 60.0
_CERTIFICATE_HAS_EXPIRED: Final = 10  # X509_V_ERR_CERT_HAS_EXPIRED of OpenSSL


class Obstacles:
    """Each obstacle is a cause (wire/causes.py) and a text. `tls` has the contexts of the ports "client" and "peer"."""

    def __init__(self, config: DaemonConfig, tls: Mapping[str, TlsContexts]) -> None:
        self._config, self._tls = config, tls
        self._tls_state: object = None
        self._tls_due_at = 0.0
        self._of_tls: list[tuple[str, str]] = []

    def find(self, store: Store, *, is_for_root: bool) -> list[tuple[str, str]]:
        """All obstacles. Only root gets an error of the settings verbatim, because it may quote a password."""
        found = [*self.of_tls()]
        if reason := self._restart_failure(is_for_root=is_for_root):
            found.append((causes.RESTART_FAILS, f"would not start again: {reason}"))
        # A missing `join_user` is no obstacle: operators may give that password only for the start that needs it.
        login, members_max = self._config.join_user, self._config.limits.members_max
        if login is not None and store.auth.enabled and not store.auth.has_root_role(login.partition(":")[0]):
            found.append((causes.JOIN_LOGIN_FAILS, "could not join again: join_user names no user with the role root"))
        if text := outdated_join(self._config.join, self._config.name, store.members()):
            found.append((causes.JOIN_OUTDATED, text))
        if len(store.members()) >= members_max:
            found.append((causes.MEMBERS_MAX_REACHED, f"lets no further member join: members_max is {members_max}"))
        return found

    def of_tls(self) -> list[tuple[str, str]]:
        """The obstacles that follow from the certificates in use."""
        now = time.time()
        ports = [(tls.reloads, [end < now for end in (tls.own_end, *tls.ends.values())]) for tls in self._tls.values()]
        if ports != self._tls_state or time.monotonic() >= self._tls_due_at:
            self._tls_state, self._of_tls = ports, [*self._of_peer_port(now), *self._of_client_port(now)]
            self._tls_due_at = time.monotonic() + (TLS_FAILED_SECONDS if self._of_tls else TLS_PASSED_SECONDS)
        return self._of_tls

    def _of_peer_port(self, now: float) -> list[tuple[str, str]]:
        tls = self._tls.get("peer")
        if tls is None or (refusal := tls.refusal()) is None:
            return []
        error = tls.handshake_error(tls.client(), split_address(self._config.advertise_peer)[0])
        return _if_expired("peer", tls, error, now) or [(causes.PEER_CERTIFICATE_REFUSED, refusal)]

    def _of_client_port(self, now: float) -> list[tuple[str, str]]:
        """Try the handshake of a join. It uses this member's own client port in place of another member's."""
        if (tls := self._tls.get("client")) is None:
            return []
        error: Exception | None
        try:
            context = join_context(self._config)
        except (ConfigError, OSError) as unusable:
            error = unusable
        else:
            assert context is not None, "the client port has TLS"
            # Members may be asked under other names than they advertise, so the name counts only if `join` has it.
            context.check_hostname = self._config.advertise in self._config.join
            error = tls.handshake_error(context, split_address(self._config.advertise)[0])
        if error is None:
            return []
        text = (
            "a member with these settings could not join, as after a restore, because TLS fails with the certificate "
            f"in {tls.files.cert_file}: {describe_tls_error(error)}"
        )
        return _if_expired("client", tls, error, now) or [(causes.JOIN_TLS_FAILS, text)]

    def _restart_failure(self, *, is_for_root: bool) -> str:
        config = self._config
        if config.read_again is not None:
            try:
                config = config.read_again()
            except ConfigError as error:
                return error.message if is_for_root else "its settings have an error, which doctor shows to root"
        of_client_port = (config.cert_file, config.key_file, config.trusted_ca_file)
        for path in (*of_client_port, config.peer_cert_file, config.peer_key_file, config.peer_trusted_ca_file):
            if path is not None and not os.access(path, os.R_OK):
                return f"it cannot read {path}"
        return "" if os.access(self._config.data_dir, os.W_OK) else f"it cannot write to {self._config.data_dir}"


def outdated_join(join: Sequence[str], own_name: str, members: Sequence[MemberRecord]) -> str:
    """What is wrong with a `join` that lists members, but has an unknown address in place of one; otherwise ""."""
    names = {member["address"]: member["name"] for member in members if member["address"]}
    unknown = [address for address in join if address not in names]
    missing = [f"{name} at {address}" for address, name in names.items() if address not in join and name != own_name]
    # A list without any advertised address may name a load balancer, or the members under other names.
    if not missing or len(unknown) in (0, len(join)):
        return ""
    return (
        f"may not find the cluster after a restore: its setting join lacks {', '.join(sorted(missing))}, "
        f"and has {', '.join(unknown)}, which no member advertises"
    )


def _if_expired(port: str, tls: TlsContexts, error: Exception | None, now: float) -> list[tuple[str, str]]:
    # An expired CA counts only if the handshake has needed it.
    if tls.own_end >= now and getattr(error, "verify_code", None) != _CERTIFICATE_HAS_EXPIRED:
        return []
    what = "the certificate" if tls.own_end < now else "a CA of the certificate"
    text = f"{what} in {tls.files.cert_file} has expired, so new connections to its {port} port fail"
    return [(causes.CERTIFICATE_EXPIRED, text)]
