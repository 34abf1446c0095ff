"""A Kubernetes with real kubelets, containerd and runc. It needs root and cgroup v1, and no registry.

It is contained:
- The *lab* has its own network, mount and PID namespaces, and no link to the machine's network. It has the control
  plane, DNS and the nodes. The exit of its process 1 kills all of them.
- Each node also has a cgroup namespace below the caller's cgroups, and its own /run, /var/lib and /var/log. containerd
  and runc run only there.
- A node sees /sys and /proc/sys read-only, except for its own network. The settings that a kubelet writes are plain
  files. No process lowers its OOM score or raises its limits.
- The kubelets take requests without a login, but only the lab reaches them.

These parts are not real: DNS is dns.py, and the images are assembled by images.py. No image is pulled, and nothing
enforces a NetworkPolicy. There are no GPUs, CSI drivers, autoscalers or graceful shutdowns of a node.
"""
