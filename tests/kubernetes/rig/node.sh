#!/bin/bash
# Process 1 of a node: containerd, kube-proxy and the kubelet. lab.sh starts it in the node's namespaces.
set -eu
. "$(dirname "$(readlink -f "$0")")/await.sh"
[ $$ = 1 ] || { echo "this is not a node" >&2; exit 1; }
node=$1
number=${node#n}
address=10.200.0.1$number
POD_MEMORY_MIB=3072  # A pod can use it up, and so cause real memory pressure.
EVICTION_MIB=100

cd "$STATE/$node"
hostname "$node"
ip link set lo up
ip link set eth0 up
ip address add "$address/24" dev eth0
ip route add default via 10.200.0.1
for other in $NODES; do
    [ "$other" = "$node" ] || ip route add "10.244.${other#n}.0/24" via "10.200.0.1${other#n}"
done
echo 1 >/proc/sys/net/ipv4/ip_forward
mkdir -p lib log cni sysctl
mount --bind lib /var/lib
mount --bind log /var/log
mount -t tmpfs tmpfs /run
mount --bind /dev/null /dev/kmsg

# The node sees only its own cgroups, and can change no setting of the kernel except those of its network.
mount -t sysfs -o ro sysfs /sys
mount -t tmpfs tmpfs /sys/fs/cgroup
while read -r hierarchy _; do
    mkdir "/sys/fs/cgroup/$hierarchy"
    mount -t cgroup -o "${hierarchy/systemd/none,name=systemd}" cgroup "/sys/fs/cgroup/$hierarchy"
done <"$STATE/cgroups"
mount --bind /proc/sys/net /proc/sys/net
mount --rbind /proc/sys /proc/sys
mount -o remount,bind,ro /proc/sys
for setting in vm/overcommit_memory vm/panic_on_oom kernel/panic kernel/panic_on_oops kernel/keys/root_max{keys,bytes}; do
    cat "/proc/sys/$setting" >"sysctl/${setting##*/}"
    mount --bind "sysctl/${setting##*/}" "/proc/sys/$setting"
done
cat /proc/sys/kernel/random/uuid >sysctl/boot_id
mount --bind sysctl/boot_id /proc/sys/kernel/random/boot_id
mount --make-rshared /  # unshare has made the mounts private, so this does not reach the machine.

cat >cni/pods.conflist <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "ptp",
  "ipam": {"type": "host-local", "dataDir": "/run/cni", "subnet": "10.244.$number.0/24", "routes": [{"dst": "0.0.0.0/0"}]}}]}
END
cat >containerd.toml <<END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs", "io.containerd.snapshotter.v1.btrfs",
  "io.containerd.snapshotter.v1.devmapper", "io.containerd.snapshotter.v1.zfs"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:1"
restrict_oom_score_adj = true  # No process of the rig is safer from the OOM killer than the machine's others.
disable_apparmor = true
cni = {bin_dir = "$CNI", conf_dir = "$PWD/cni"}
END
cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
address: $address
port: 23250
healthzPort: 0
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
cgroupDriver: cgroupfs
oomScoreAdj: 0
maxOpenFiles: $(ulimit -Hn)
makeIPTablesUtilChains: false
failSwapOn: false
volumePluginDir: /var/lib/kubelet/volume-plugins
clusterDNS: [10.200.0.1]
clusterDomain: cluster.local
resolvConf: ""
imageGCHighThresholdPercent: 100
volumeStatsAggPeriod: 10s  # By default, a full emptyDir shows only after one or two minutes.
evictionHard: {memory.available: ${EVICTION_MIB}Mi}
evictionPressureTransitionPeriod: 20s
systemReserved: {memory: $(($(awk '/MemTotal/ {print int($2 / 1024)}' /proc/meminfo) - POD_MEMORY_MIB - EVICTION_MIB))Mi}
END

containerd --config containerd.toml >>containerd.log 2>&1 &
await 60 ctr version
if [ ! -e imported ]; then
    ctr -n k8s.io images import "$STATE/images.tar"
    touch imported
fi
await 200 kubectl get --raw /readyz
kube-proxy --kubeconfig="$KUBECONFIG" --proxy-mode=nftables --cluster-cidr=10.244.0.0/16 --oom-score-adj=0 \
    --conntrack-max-per-core=0 --conntrack-tcp-timeout-established=0 --conntrack-tcp-timeout-close-wait=0 \
    --healthz-bind-address=127.0.0.1:23256 --metrics-bind-address=127.0.0.1:23249 >>proxy.log 2>&1 &
while :; do  # As process 1, this shell also reaps.
    if [ ! -e no-kubelet ]; then
        kubelet --config=kubelet.yaml --kubeconfig="$KUBECONFIG" --node-ip="$address" >>kubelet.log 2>&1 &
        echo $! >/run/kubelet.pid
        wait $! || true
    fi
    sleep 1
done
