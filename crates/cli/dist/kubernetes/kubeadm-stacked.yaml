# kubeadm init --config kubeadm-stacked.yaml: each control plane node runs a member of Kelson.
# kubeadm starts the image IMAGEREPOSITORY/etcd:IMAGETAG, so push it under that name:
#   skopeo copy oci-archive:etcd-v3.7.5-linux-amd64.oci.tar docker://registry.example/kelson/etcd:3.7.5-kelson.0.5.0
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
etcd:
  local:
    imageRepository: registry.example/kelson
    imageTag: 3.7.5-kelson.0.5.0
