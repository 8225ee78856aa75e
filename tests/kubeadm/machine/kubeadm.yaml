# The reader's own configuration file, which the guide assumes. It has only what rootless nodes without a registry need.
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
nodeRegistration: { taints: [] }
timeouts: { kubernetesAPICall: 3m }
---
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
cgroupDriver: cgroupfs
featureGates: { KubeletInUserNamespace: true, KubeletCrashLoopBackOffMax: true }
# The controllers exit at each outage, and the test has so many outages that their restarts would be delayed by minutes.
crashLoopBackOff: { maxContainerRestartPeriod: 20s }
protectKernelDefaults: true
makeIPTablesUtilChains: false
failSwapOn: false
localStorageCapacityIsolation: false
resolvConf: /etc/resolv.conf
# The kubelet must not remove images or pods if something else fills the host's disk.
evictionHard: { memory.available: 0%, nodefs.available: 0%, nodefs.inodesFree: 0%, imagefs.available: 0%, imagefs.inodesFree: 0% }
imageGCHighThresholdPercent: 100
imageGCLowThresholdPercent: 99
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: KUBERNETES_VERSION
controlPlaneEndpoint: 10.0.0.1:6443
encryptionAlgorithm: ECDSA-P256
dns: { disabled: true }
proxy: { disabled: true }
