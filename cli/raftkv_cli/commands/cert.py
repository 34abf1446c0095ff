"""`raftkv cert init|member|user|renew`: makes the certificates of a cluster, and the settings that use them."""

import os
from datetime import datetime
from importlib.util import find_spec
from itertools import combinations
from pathlib import Path
from typing import TYPE_CHECKING, Mapping

from raftkv.errors import MissingExtra
from raftkv_cli.call import Call
from raftkv_cli.certificates.cluster import Cluster, Member, parse_cluster_name, parse_hosts, parse_member, parse_user
from raftkv_cli.certificates.files import write_files
from raftkv_cli.converters import split_list
from raftkv_cli.output import write_message
from raftkv_cli.spec import Action, Argument, Failed, Option, UsageError, Verb, converted, integer_at_least

if TYPE_CHECKING:
    from raftkv_cli.certificates.authority import Authority

CA_DAYS = 3650
DEFAULT_DAYS = 365
APPLE_DAYS_MAX = 824  # Apple's limit is 825 days, and certificates are backdated by one.
RECORD = "ca/cluster.json"
LOCAL_HOSTS = ("localhost", "127.0.0.1", "::1")

Files = dict[Path, bytes]


class Issuer:
    """Makes the files of members and users in memory. `unwritten` has the files of CAs that are not on disk yet."""

    def __init__(self, call: Call, unwritten: Mapping[Path, bytes] | None = None) -> None:
        _require_cryptography()
        self.root = _root(call)
        self._call, self._unwritten = call, unwritten or {}
        try:
            self.cluster = Cluster.from_json(self._read(RECORD))
        except (ValueError, TypeError, KeyError) as error:
            raise Failed(f"{self.root / RECORD} is damaged ({error}): restore it from a copy") from None
        self._days = call.number("--days", DEFAULT_DAYS)
        self.client_ca, self.peer_ca = self._authority("client", self._days), self._authority("peer", self._days)
        self._ends: dict[Path, datetime] = {}
        self.warnings: list[str] = []

    def folder_of(self, member: Member) -> Path:
        return self.root / "members" / member.name

    def member_folder(self, member: Member) -> Files:
        folder = self.folder_of(member)
        return self.member_pairs(member) | {
            folder / "ca.pem": self.client_ca.pem,
            folder / "peer-ca.pem": self.peer_ca.pem,
            folder / "raftkv.toml": self.cluster.settings_of(member),
        }

    def member_pairs(self, member: Member) -> Files:
        folder = self.folder_of(member)
        hosts = [member.host, *member.further_hosts, *self.cluster.further_hosts, *LOCAL_HOSTS]
        # This certificate has no common name, which would log in as the user who has the member's name.
        client = self.client_ca.issue(member.name, hosts=hosts)
        # This one has no host that members share, with which one could pass as another.
        peer = self.peer_ca.issue("members", common_name=member.name, hosts=[member.host])
        self._note_issued(folder, self.client_ca, self.peer_ca)
        if self._days > APPLE_DAYS_MAX:
            self.warnings.append(
                f"Safari and other clients with Apple's TLS refuse a member with --days above {APPLE_DAYS_MAX}"
            )
        return {
            folder / "key.pem": client.key,
            # A member that joins verifies the others with the CA in its own chain.
            folder / "cert.pem": client.certificate + self.client_ca.pem,
            folder / "peer-key.pem": peer.key,
            folder / "peer-cert.pem": peer.certificate,
        }

    def user_pair(self, folder: Path, days: int = DEFAULT_DAYS) -> Files:
        """--days has precedence over `days`."""
        authority = self._authority("client", self._call.number("--days", days))
        pair = authority.issue("users", common_name=folder.name)
        self._note_issued(folder, authority)
        return {folder / "key.pem": pair.key, folder / "cert.pem": pair.certificate}

    def warn_of_other_cas(self) -> None:
        from raftkv_cli.certificates.consistency import warnings_for_new_folder

        self.warnings += warnings_for_new_folder(self.root)

    def report(self) -> None:
        rows = [(str(folder), f"{end:%Y-%m-%d}") for folder, end in self._ends.items()]
        self._call.show(
            [{"folder": name, "expires": end} for name, end in rows],
            [f"{name}: valid until {end}" for name, end in rows],
            table=(("folder", "expires"), rows),
        )
        for warning in dict.fromkeys(self.warnings):
            write_message("cert", f"warning: {warning}")

    def _note_issued(self, folder: Path, *authorities: "Authority") -> None:
        end = self._ends[folder] = min(authority.issues_until for authority in authorities)
        if any(authority.is_shortened for authority in authorities):
            self.warnings.append(f"the CA expires on {end:%Y-%m-%d}, so no certificate is valid for longer")

    def _authority(self, purpose: str, days: int) -> "Authority":
        from raftkv_cli.certificates.authority import Authority, Pair

        pair = Pair(self._read(f"ca/{purpose}.pem"), self._read(f"ca/{purpose}-key.pem"))
        try:
            return Authority(pair, days)
        except ValueError as error:
            raise Failed(f"cannot use the {purpose} CA in {self.root / 'ca'}: {error}") from None

    def _read(self, name: str) -> bytes:
        path = self.root / name
        try:
            return self._unwritten.get(path) or path.read_bytes()
        except OSError as error:
            raise Failed(
                f"cannot read {path}: {error.strerror}; --dir must be a folder that you made with `raftkv cert init`"
            ) from None


def further_hosts(call: Call) -> list[str]:
    return split_list(call.text("--host")) if "--host" in call.options else []


def init(call: Call) -> None:
    members = [converted("MEMBER", text, parse_member) for text in call.rest]
    for first, second in combinations(members, 2):
        if first.collides_with(second):
            raise UsageError(f"the members {first.name} and {second.name} have the same name or address")
    root = _root(call)
    if os.path.lexists(root) and not (root.is_dir() and os.access(root, os.R_OK) and not os.listdir(root)):
        raise Failed(f"{root} exists and is not an empty folder: use `cert member`, `cert renew`, or another --dir")
    _require_cryptography()
    from raftkv_cli.certificates.authority import new_ca

    cluster = Cluster(
        name=call.text("--cluster-name"),
        client_cert_auth=call.flag("--client-cert-auth"),
        further_hosts=further_hosts(call),
        initial_names=[member.name for member in members],
        members=members,
    )
    files = {root / ".gitignore": b"*\n", root / RECORD: cluster.to_json()}
    for purpose in ("client", "peer"):
        files[root / f"ca/{purpose}.pem"], files[root / f"ca/{purpose}-key.pem"] = new_ca(purpose, CA_DAYS)
    issuer = Issuer(call, files)
    files[root / "ca.pem"] = issuer.client_ca.pem
    for member in members:
        files |= issuer.member_folder(member)
    folders = [issuer.folder_of(member) for member in members]
    write_files(files, new_folders=[root / "ca", *folders], private_folder=root / "ca")
    issuer.report()
    write_message("cert init", f"clients need {root / 'ca.pem'}; keep {root / 'ca'} secret, and give it to no member")


def add_member(call: Call) -> None:
    member = call.argument("MEMBER", parse_member)._replace(further_hosts=further_hosts(call))
    issuer = Issuer(call)
    others = []
    for other in issuer.cluster.members:
        if not other.collides_with(member):
            others.append(other)
        elif os.path.lexists(folder := issuer.folder_of(other)):
            if other.name.lower() != member.name.lower():
                raise Failed(
                    f"the member {other.name} has this address: give {member.name} another host or other ports"
                )
            raise Failed(
                f"the member {other.name} exists: choose another name, or add a host for clients with "
                f"`raftkv cert renew {other.name} --host HOST`. To move it, see docs/tls.md#change-an-address"
            )
    has_host = "=" in call.argument("MEMBER", str)
    if not has_host and all(each.host != each.name.lower() for each in issuer.cluster.members):
        raise UsageError(f"no member of this cluster has its name as its host: write {member.name}=HOST")
    issuer.cluster = issuer.cluster._replace(members=[*others, member])
    folder = issuer.folder_of(member)
    write_files(issuer.member_folder(member) | {issuer.root / RECORD: issuer.cluster.to_json()}, new_folders=[folder])
    issuer.warn_of_other_cas()
    issuer.report()


def add_user(call: Call) -> None:
    name = call.argument("NAME", parse_user)
    issuer = Issuer(call)
    folder = issuer.root / "users" / name
    if os.path.lexists(folder):
        raise Failed(f"{folder} exists: `raftkv cert renew {name}` replaces its certificate")
    write_files(issuer.user_pair(folder) | {folder / "ca.pem": issuer.client_ca.pem}, new_folders=[folder])
    issuer.warn_of_other_cas()
    issuer.report()
    if not issuer.cluster.client_cert_auth:
        write_message(
            "cert user",
            "warning: the settings were made without --client-cert-auth, so members ignore this certificate "
            "unless you set client_cert_auth, and trusted_ca_file to their ca.pem",
        )


def renew(call: Call) -> None:
    from raftkv_cli.certificates.consistency import check_listed, check_trust

    issuer = Issuer(call)
    files: Files = {}
    if hosts := further_hosts(call):
        issuer.cluster = issuer.cluster.with_hosts(hosts, call.rest)
        # The record is written first, so that any renewal completes one that was interrupted.
        files[issuer.root / RECORD] = issuer.cluster.to_json()
    members = {issuer.folder_of(member): member for member in issuer.cluster.members}
    check_listed(issuer.root, members, call.rest)
    folders = [folder for folder in (*members, *sorted(issuer.root.glob("users/*"))) if os.path.isdir(folder)]
    if unknown := sorted(set(call.rest) - {folder.name for folder in folders}):
        raise Failed(f"{issuer.root} has no folder of a member or user {unknown[0]!r}")
    if not folders:
        raise Failed(f"{issuer.root} has no folder of a member or user: `raftkv cert member` makes one again")
    folders = [folder for folder in folders if not call.rest or folder.name in call.rest]
    if hosts and members.keys().isdisjoint(folders):
        raise UsageError("--host is for the certificates of members: name a member")
    issuer.warnings += check_trust(issuer.root, folders)
    for folder in folders:
        if folder in members:
            files |= issuer.member_pairs(members[folder])
        else:
            files |= _renewed_user(issuer, folder)
    write_files(files)
    issuer.report()
    if not call.rest and (missing := [folder.name for folder in members if folder not in folders]):
        write_message(
            "cert renew",
            f"warning: members without a folder were not renewed: {', '.join(missing)}. `raftkv cert member` makes a "
            f"folder again; for a member that was removed, delete its entry under `members` in {issuer.root / RECORD}",
        )


def _renewed_user(issuer: Issuer, folder: Path) -> Files:
    from raftkv.common.certificate import common_name
    from raftkv_cli.certificates.authority import chosen_days
    from raftkv_cli.certificates.consistency import read_pem

    old = read_pem(folder / "cert.pem")
    if common_name(old) != folder.name:
        # Otherwise, renaming a folder would give its holder the rights of another user.
        raise Failed(f"{folder} has no readable certificate of the user {folder.name!r}: move the folder away")
    days = chosen_days(old, read_pem(folder / "ca.pem") + issuer.client_ca.pem.decode())
    return issuer.user_pair(folder, min(days or DEFAULT_DAYS, DEFAULT_DAYS))


def _root(call: Call) -> Path:
    return Path(os.fsdecode(call.key("--dir", "tls")))


def _require_cryptography() -> None:
    if find_spec("cryptography") is not None:
        import cryptography

        # Another package, or the system, may have installed an older one.
        if int(cryptography.__version__.partition(".")[0]) >= 42:
            return
    raise MissingExtra("raftkv cert needs cryptography 42 or later: pip install '.[cert]' in raftkv's clone")


MEMBER = Argument("MEMBER", "NAME, NAME=HOST or NAME=HOST:CLIENTPORT:PEERPORT (default: the host NAME, 2379 and 2380)")
HOST = Option(
    "--host",
    "further names or IP addresses that clients connect to, such as a balancer's",
    "HOST,...",
    convert=parse_hosts,
)
COMMON = (
    Option(
        "--days",
        f"days for which the certificates are valid (default: {DEFAULT_DAYS})",
        "N",
        convert=integer_at_least(1, CA_DAYS),
    ),
    Option("--dir", "folder of the CAs, members and users (default: tls)", "DIR"),
)

ACTIONS = {
    "init": Action(
        init,
        "make the CAs of a cluster, and a folder for each member",
        arguments=(MEMBER._replace(repeats=True),),
        options=(
            Option("--client-cert-auth", "make the members require a certificate of every client"),
            Option("--cluster-name", "cluster_name in the members' settings", "NAME", convert=parse_cluster_name),
            HOST,
            *COMMON,
        ),
        description=(
            "Peers and clients get separate CAs, which are valid for ten years. DIR/members/NAME has a member's "
            "certificates and its raftkv.toml. Install or mount it as /etc/raftkv, readable by the member's user. "
            "DIR must be new or empty."
        ),
        examples=(
            ("raftkv cert init n1 n2 n3", "for Docker compose"),
            ("raftkv cert init n1=10.0.0.1 n2=10.0.0.2 n3=10.0.0.3", "for three machines"),
        ),
    ),
    "member": Action(
        add_member,
        "make the folder of one more member",
        arguments=(MEMBER,),
        options=(HOST, *COMMON),
        description=(
            "The options of `cert init` apply, except for --days. The member joins the others when it starts. "
            "If the cluster has users, give it a login as join_user."
        ),
        examples=(("raftkv cert member n4=10.0.0.4", "writes tls/members/n4"),),
    ),
    "user": Action(
        add_user,
        "make the client certificate of a user",
        arguments=(Argument("NAME", "the user as whom the certificate logs in"),),
        options=COMMON,
        description="This does not create the user in the cluster: `raftkv user add` does.",
        examples=(("raftkv cert user ann", "writes tls/users/ann"),),
    ),
    "renew": Action(
        renew,
        "replace the keys and certificates of members and users",
        arguments=(
            Argument("NAME", "a member or user (default: all that have a folder)", required=False, repeats=True),
        ),
        options=(HOST, *COMMON),
        description=(
            "The files keep their owners and modes. The CAs and settings do not change. Members load the new files "
            "without a restart. The old certificates stay valid until they expire. Later renewals keep the hosts that "
            "--host adds. Without --days, a user's certificate that was made for less than a year gets as many days "
            "again. Nothing is renewed if a folder contradicts DIR/ca."
        ),
        examples=(
            ("raftkv cert renew", "renews all"),
            ("raftkv cert renew n1 ann", "renews a member and a user"),
            ("raftkv cert renew --host kv.example", "also adds a name to all members"),
        ),
    ),
}

VERB = Verb(actions=ACTIONS, uses_cluster=False)
