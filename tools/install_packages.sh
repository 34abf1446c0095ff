#!/bin/sh
# Installs the system packages that a group of tests needs, if they are missing: tools/install_packages.sh GROUP...
#
# That takes root on Debian or Ubuntu. Otherwise it prints the command for it, and the tests that need the packages skip.
# Only with `--only PACKAGE...` is that an error, and with `--conda FOLDER PROGRAM`, which needs micromamba instead of root.
set -eu
cd "$(dirname "$0")/.."

LOCK_SECONDS_MAX=600

has() {
    for program; do command -v "$program" >/dev/null || return 1; done
}

exists() {
    test -e "$1"  # the first match of a pattern, or the pattern itself
}

# Another apt-get may be running, such as the system's own updates. `update` cannot wait for its lock, so all is retried.
apt_get() {
    deadline=$(($(date +%s) + LOCK_SECONDS_MAX))
    until output=$(LC_ALL=C DEBIAN_FRONTEND=noninteractive apt-get -qq "$@" 2>&1); do
        case "$output" in
            *"Could not get lock"* | *"Unable to lock"*) test "$(date +%s)" -lt "$deadline" && sleep 2 && continue ;;
        esac
        echo "$output" >&2
        return 1
    done
}

can_install() {
    test "$(id -u)" = 0 && has apt-get && apt_get update
}

# install WHO_NEEDS_THEM PACKAGE...
install() {
    needed_by=$1
    shift
    can_install && apt_get install -y "$@" && return
    echo "$needed_by need packages that could not be installed; on Debian and Ubuntu: apt install $*" >&2
    return 1
}

# unpack PACKAGE PROGRAM FOLDER: only the program, because the package would start a service or replace another.
unpack() {
    folder=$(mktemp -d)
    (cd "$folder" && can_install && apt_get download "$1" &&
        dpkg-deb --fsys-tarfile "$1"_*.deb | tar -x "./usr/bin/$2") && mkdir -p "$3" && mv "$folder/usr/bin/$2" "$3" ||
        echo "some tests need $2, which could not be installed" >&2
    rm -rf "$folder"
}

# unpack_all FOLDER PACKAGE...: all their files, without installing them.
unpack_all() {
    target=$1
    shift
    folder=$(mktemp -d)
    (cd "$folder" && can_install && apt_get download "$@" && for deb in *.deb; do dpkg-deb -x "$deb" files || exit; done) &&
        mv "$folder/files" "$target" || echo "some tests need $*, which could not be unpacked" >&2
    rm -rf "$folder"
}

# The programs of Debian's testing suite, which has the newest etcd. They need only glibc 2.34. apt keeps its lists in a
# folder of its own, so the system's sources stay as they are.
unpack_newest_etcd() {
    folder=$(mktemp -d)
    trap 'rm -rf "$folder"' EXIT
    chmod 755 "$folder" && mkdir -p "$folder/lists/partial"
    mirror=$(.venv/bin/python -c 'from tests.support.debian import MIRROR; print(MIRROR)')
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror testing main" > "$folder/sources.list"
    options="-o Dir::Etc::sourcelist=$folder/sources.list -o Dir::Etc::sourceparts=- -o Dir::State::lists=$folder/lists -o Dir::Cache=$folder"
    (cd "$folder" && apt_get $options update && apt_get $options download etcd-server etcd-client &&
        for deb in *.deb; do dpkg-deb -x "$deb" files || exit; done) && mv "$folder/files/usr/bin" "$1"
}

# For tests that name their packages themselves. RUNLEVEL keeps a package from starting its service.
if test "${1:-}" = --only; then
    shift
    export RUNLEVEL=1
    install "these tests" --no-install-recommends "$@"
    exit
fi

# Installs the current release of a program from conda-forge as FOLDER/bin/PROGRAM. Delete the folder to get a newer one.
if test "${1:-}" = --conda; then
    exists "$2/bin/$3" && exit
    has micromamba || { echo "$3 is installed from conda-forge with micromamba, which is not here" >&2 && exit 1; }
    exec micromamba create --yes --quiet --prefix "$2" --channel conda-forge "$3"
fi

for group; do
    case "$group" in
        network)  # namespaces, bad links, bad disks and bad clocks
            { has ip nft strace iptables haproxy && exists /usr/lib/*/faketime/libfaketime.so.1; } ||
                install "the tests with faults" iproute2 nftables strace iptables haproxy libfaketime || true ;;
        browser)
            has chromium-headless-shell || has chromium ||
                install "the tests of the console" --no-install-recommends chromium-headless-shell fonts-liberation || true ;;
        promtool)
            has promtool || exists .venv/bin/promtool || unpack prometheus promtool .venv/bin ;;
        kubernetes)
            has debootstrap ip nft || install "real kubelets" --no-install-recommends debootstrap iproute2 nftables || true
            exists .venv/container-runtime || unpack_all .venv/container-runtime containerd runc containernetworking-plugins ;;
        etcd)  # This needs no root. Delete the folder to get a newer one.
            exists .venv/etcd || unpack_newest_etcd .venv/etcd ||
                { echo "etcd could not be taken from Debian's testing suite: name a folder with etcd and etcdctl in ETCD_BIN" >&2 && exit 1; } ;;
        postgresql)
            exists /usr/lib/postgresql/*/bin/postgres || install "the tests with Patroni" postgresql || true ;;
        slurm)  # the tests start daemons of their own
            has munged slurmctld slurmd sbatch debootstrap ||
                (export RUNLEVEL=1 && install "the tests with Slurm" --no-install-recommends slurm-wlm debootstrap) || true ;;
        systemd)
            has systemd-nspawn debootstrap || install "the runbooks" systemd-container debootstrap || true ;;
        *)
            echo "usage: $0 network|browser|promtool|kubernetes|etcd|postgresql|slurm|systemd ..." >&2
            echo "   or: $0 --only PACKAGE..., or $0 --conda FOLDER PROGRAM" >&2
            exit 2 ;;
    esac
done
