"""Checks before a renewal that the folders of members and users agree with the CAs and the list of members."""

from pathlib import Path
from typing import Collection

from raftkv.common.certificate import certificates_in, common_name
from raftkv_cli.exit_codes import Failed

# This folder has the new CAs while the steps of docs/tls.md replace the old ones.
NEXT_CAS = "next"
STEPS = "docs/tls.md#replace-the-cas"


def read_pem(path: Path) -> str:
    """The text of a file, or "" if it does not exist. Raises Failed."""
    try:
        return path.read_text("ascii", "ignore")
    except (FileNotFoundError, NotADirectoryError):
        return ""
    except OSError as error:
        raise Failed(f"cannot read {path}: {error.strerror}; run this command as its owner, or as root") from None


def check_listed(root: Path, listed: Collection[Path], names: Collection[str]) -> None:
    """Raises Failed if the renewal of `names`, or else of all, would skip a member that has a folder."""
    for folder in sorted(root.glob("members/*")):
        if folder in listed or (names and folder.name not in names):
            continue
        # A copy such as n1.old has the certificate of another name, and is no member.
        if common_name(read_pem(folder / "peer-cert.pem")) == folder.name:
            raise Failed(
                f"{folder} is not among the members in {root / 'ca'}: move it away, and if the member still exists, "
                f"run `raftkv cert member {folder.name}=HOST` and install the new folder"
            )


def check_trust(root: Path, folders: Collection[Path]) -> list[str]:
    """Raises Failed if a CA file of these folders contradicts the CA that signs. Returns warnings."""
    is_changing = (root / NEXT_CAS).is_dir()
    with_others = []
    for prefix, signer_file in (("", root / "ca/client.pem"), ("peer-", root / "ca/peer.pem")):
        signer_keys = {ca.public_key for ca in certificates_in(read_pem(signer_file))}
        for folder in (*folders, root):
            file = folder / f"{prefix}ca.pem"
            if not (text := read_pem(file)):
                continue
            trusted = certificates_in(text)
            others = {ca for ca in trusted if ca.public_key not in signer_keys}
            issuers = {each.issuer for each in certificates_in(read_pem(folder / f"{prefix}cert.pem"))}
            repair = (
                f"repeat the step that trusts both CAs ({STEPS})"
                if is_changing
                else f"one of the two has a retired CA, and {STEPS} has the repair"
            )
            if others == trusted:
                raise Failed(f"{file} lacks the CA in {signer_file}: {repair}")
            if not is_changing and any(ca.subject in issuers for ca in others):
                raise Failed(f"the certificate beside {file} was not signed by {signer_file}: {repair}")
            if others:
                with_others.append(str(file))  # That may be intended, as with a company's CA for clients.
    if is_changing:
        return [f"the change of CAs is not finished while {root / NEXT_CAS} exists ({STEPS})"]
    return [f"a CA that is not in {root / 'ca'} is trusted by {', '.join(with_others)}"] if with_others else []


def warnings_for_new_folder(root: Path) -> list[str]:
    """Why the members may refuse a new member or user. That is no error, because only `ca.pem` may be outdated."""
    if (root / NEXT_CAS).is_dir():
        return [f"the new folder trusts only one CA, so repeat step 1 of {STEPS}"]
    try:
        check_trust(root, ())
    except Failed as error:
        return [str(error)]
    return []
