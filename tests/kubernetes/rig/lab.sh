#!/bin/bash
# Process 1 of the lab (`lab.sh run`), and what can happen to its nodes. rig.py sets the variables in capitals.
set -eu
HERE=$(dirname "$(readlink -f "$0")")
. "$HERE/await.sh"
API=https://10.200.0.1:23443
VOLUMES=64

# Outside of the lab, these commands would change the machine's network, and the nodes' pids would name other processes.
grep -qa "lab.sh.run" /proc/1/cmdline || { echo "this is not the lab" >&2; exit 1; }
cd "$STATE"

run() {
    mount -t tmpfs tmpfs /run
    ip link set lo up
    ip link add br0 address 02:00:00:00:00:ff type bridge
    ip address add 10.200.0.1/24 dev br0
    ip link set br0 up
    ip route add 10.96.0.0/16 via "10.200.0.1${SYSTEM_NODE#n}"
    openssl req -x509 -newkey rsa:2048 -nodes -days 30 -keyout key.pem -out cert.pem -subj /CN=rig \
        -addext subjectAltName=IP:10.200.0.1,IP:10.96.0.1 2>/dev/null
    openssl rand -hex 16 >token
    echo "$(cat token),admin,admin,system:masters" >tokens.csv
    cat >kubeconfig <<END
{"apiVersion": "v1", "kind": "Config", "current-context": "rig",
 "clusters": [{"name": "rig", "cluster": {"server": "$API", "certificate-authority": "$STATE/cert.pem"}}],
 "users": [{"name": "admin", "user": {"token": "$(cat token)"}}],
 "contexts": [{"name": "rig", "context": {"cluster": "rig", "user": "admin"}}]}
END
    etcd --data-dir etcd --unsafe-no-fsync >etcd.log 2>&1 &
    for _ in $(seq 100); do  # A test can kill it.
        kube-apiserver --etcd-servers=http://127.0.0.1:2379 --bind-address=10.200.0.1 --advertise-address=10.200.0.1 \
            --secure-port=23443 --tls-cert-file=cert.pem --tls-private-key-file=key.pem --token-auth-file=tokens.csv \
            --authorization-mode=RBAC --service-cluster-ip-range=10.96.0.0/16 --service-account-key-file=key.pem \
            --service-account-signing-key-file=key.pem --service-account-issuer=https://kubernetes.default.svc \
            --enable-admission-plugins=OwnerReferencesPermissionEnforcement \
            --kubelet-preferred-address-types=InternalIP >>apiserver.log 2>&1 &
        echo $! >apiserver.pid
        wait $! || true
    done &
    for node in $NODES; do
        ip route add "10.244.${node#n}.0/24" via "10.200.0.1${node#n}"
        power-on "$node"
    done
    await 200 kubectl get --raw /readyz
    kube-controller-manager --kubeconfig=kubeconfig --secure-port=0 --leader-elect=false --root-ca-file=cert.pem \
        --service-account-private-key-file=key.pem --flex-volume-plugin-dir="$STATE/plugins" >controllers.log 2>&1 &
    kube-scheduler --kubeconfig=kubeconfig --secure-port=0 --leader-elect=false >scheduler.log 2>&1 &
    "$PYTHON" "$HERE/dns.py" "$API" "$STATE" >dns.log 2>&1 &
    volumes | kubectl create -f - >/dev/null
    for node in $NODES; do await 200 kubectl wait --for=condition=Ready "node/$node" --timeout=5s; done
    await 100 kubectl get serviceaccount default
    touch ready
    while :; do sleep 3600 & wait $! || true; done  # As process 1, this shell also reaps.
}

# All nodes see these volumes, as they would network disks. Each is used once. The kubelet applies fsGroup to them.
volumes() {
    cat <<END
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: disk, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}
provisioner: kubernetes.io/no-provisioner
volumeBindingMode: WaitForFirstConsumer
END
    for number in $(seq $VOLUMES); do
        mkdir -p "volumes/$number"
        mkdir -m 700 "volumes/$number/lost+found"
        cat <<END
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: disk-$number}
spec:
  storageClassName: disk
  capacity: {storage: 100Gi}
  accessModes: [ReadWriteOnce, ReadWriteMany]
  local: {path: $STATE/volumes/$number}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: Exists}]}]}}
END
    done
}

power-on() {  # NODE. It boots with the disk that it had.
    local node=$1
    mkdir -p "$node"
    ip netns add "$node"
    ip link add "$node" type veth peer name eth0 address "02:00:00:00:00:1${node#n}" netns "$node"
    ip link set "$node" master br0 up
    (
        while read -r hierarchy path; do
            for folder in "$path" "$path/$node"; do
                [ ! -d "$folder" ] || continue
                mkdir -p "$folder"
                [ "$hierarchy" != cpuset ] || for file in cpuset.{cpus,mems}; do cat "$folder/../$file" >"$folder/$file"; done
            done
            echo $BASHPID >"$path/$node/cgroup.procs"
        done <cgroups
        exec nsenter --net="/run/netns/$node" \
            unshare --cgroup --mount --uts --ipc --pid --fork --kill-child --mount-proc bash "$HERE/node.sh" "$node"
    ) </dev/null >>"$node/node.log" 2>&1 &
    await 20 grep -qa node.sh "/proc/$!/cmdline"
    await 20 grep -q . "/proc/$!/task/$!/children"
    tr -d ' ' <"/proc/$!/task/$!/children" >"$node/pid"
}

power-off() {  # NODE. The link goes first, so that no connection is closed.
    ip link delete "$1"
    kill -KILL "$(cat "$1/pid")"
    await 60 test ! -e "/proc/$(cat "$1/pid")"
    ip netns delete "$1"
    while read -r _ path; do await 30 find "$path/$1" -depth -type d -delete; done <cgroups
}

stop-kubelet() {  # NODE. Its containers keep running, and keep their network.
    touch "$1/no-kubelet"
    nsenter --target "$(cat "$1/pid")" --mount --pid sh -c 'kill "$(cat /run/kubelet.pid)"'
}

start-kubelet() { rm "$1/no-kubelet"; }

restart-api() {
    kill -KILL "$(cat apiserver.pid)"
    await 200 kubectl get --raw /readyz
}

case $1 in
    run | power-on | power-off | stop-kubelet | start-kubelet | restart-api) "$@" ;;
    *) echo "no such command: $1" >&2; exit 2 ;;
esac
