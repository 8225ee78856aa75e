package kube

// A node of Kubernetes without an API server: a real kubelet runs the static pods of its manifests
// folder in containerd. It has its own network, processes and mounts, which end with the test.

import (
	"archive/tar"
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	cri "k8s.io/cri-api/pkg/apis/runtime/v1"
)

const (
	onNode = "KELSON_TEST_NODE"
	// manifests is not the folder of kubeadm, which would call all three members the same.
	manifests   = "/etc/kubernetes/nodes"
	socket      = "/run/containerd/containerd.sock"
	etcdImage   = "localhost/etcd:3.7.5-0"
	kelsonImage = "localhost/kelson/etcd:3.7.5-0"
	pauseImage  = "localhost/pause:1"
)

// nodeSetup gets a folder and a command. Everything that the daemons write outside of it lands there.
const nodeSetup = `
ip link set lo up
for n in 1 2 3; do ip address add 203.0.113.$n/32 dev lo; done
cd "$1"
mkdir run log lib etc work
mount --bind run /run
mount --bind log /var/log
mount --bind lib /var/lib
mount -t overlay overlay -o lowerdir=/etc,upperdir=etc,workdir=work /etc
mkdir -p /etc/kubernetes/nodes
cd "$2"
shift 2
"$@" || exit 1
exit 0`

const containerdConfig = `
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "` + pauseImage + `"
restrict_oom_score_adj = true
`

// The thresholds keep the kubelet from removing images and pods on a disk that others have filled.
const kubeletConfig = `
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
staticPodPath: ` + manifests + `
containerRuntimeEndpoint: unix://` + socket + `
volumePluginDir: /var/lib/kubelet/volume-plugins
cgroupDriver: cgroupfs
cgroupsPerQOS: false
enforceNodeAllocatable: []
failSwapOn: false
imageGCHighThresholdPercent: 100
evictionHard: {memory.available: 1Mi, nodefs.available: 1Mi, imagefs.available: 1Mi}
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
address: 127.0.0.1
`

type node struct {
	runtime  cri.RuntimeServiceClient
	kelsonID string
}

// isOnNode runs the calling test again on a node of its own, unless it is there already.
func isOnNode(t *testing.T) bool {
	if os.Getenv(onNode) != "" {
		return true
	}
	for _, program := range []string{"containerd", "ctr", "runc", "kubelet", "kubeadm", "ip", "unshare"} {
		_, err := exec.LookPath(program)
		must(t, err, "find a program of the node")
	}
	if os.Getuid() != 0 {
		t.Fatal("a kubelet needs root")
	}
	here, err := os.Getwd()
	must(t, err, "find the working directory")
	self, err := os.Executable()
	must(t, err, "find the test program")
	command := exec.Command("unshare", "--net", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child",
		"sh", "-ec", nodeSetup, "sh", t.TempDir(), here, self, "-test.v", "-test.timeout=0",
		"-test.run=^"+t.Name()+"$")
	command.Env = append(os.Environ(), onNode+"=1")
	command.Stdout, command.Stderr = os.Stdout, os.Stderr
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	err = command.Run()
	// Only control groups without processes can be removed. cgroup v1 has a directory for each controller, and cgroup v2 does not.
	for _, pattern := range []string{"*/k8s.io/*", "*/k8s.io", "k8s.io/*", "k8s.io"} {
		groups, _ := filepath.Glob("/sys/fs/cgroup/" + pattern)
		for _, group := range groups {
			_ = syscall.Rmdir(group)
		}
	}
	must(t, err, "run the test on a node")
	return false
}

func startNode(t *testing.T) *node {
	t.Helper()
	write := func(path, text string) string {
		must(t, os.WriteFile(path, []byte(text), 0o600), "write "+path)
		return path
	}
	start(t, "/var/log/containerd.log", "containerd", "-c", write("/etc/containerd.toml", containerdConfig))
	connection, err := grpc.NewClient("unix://"+socket, grpc.WithTransportCredentials(insecure.NewCredentials()))
	must(t, err, "connect to containerd")
	n := &node{runtime: cri.NewRuntimeServiceClient(connection)}
	eventually(t, "containerd answers", func(ctx context.Context) error {
		_, err := n.runtime.Version(ctx, &cri.VersionRequest{})
		return err
	})

	load := func(archive string) { output(t, "ctr", "-n", "k8s.io", "images", "import", archive) }
	load(image(t, pauseImage, "sleep", "infinity"))
	load(image(t, etcdImage, binary(t, "ETCD_BIN", "../../target/peers/bin/etcd")))
	load(binary(t, "KELSON_IMAGE", "../../target/dist/etcd-v3.7.5-linux-amd64.oci.tar"))
	output(t, "ctr", "-n", "k8s.io", "images", "tag", "localhost/kelson/etcd:v3.7.5", kelsonImage)
	images := cri.NewImageServiceClient(connection)
	eventually(t, "the kubelet can use Kelson's image", func(ctx context.Context) error {
		status, err := images.ImageStatus(ctx, &cri.ImageStatusRequest{Image: &cri.ImageSpec{Image: kelsonImage}})
		if err == nil && status.Image == nil {
			err = fmt.Errorf("no image %s", kelsonImage)
		}
		if err == nil {
			n.kelsonID = status.Image.Id
		}
		return err
	})

	start(t, "/var/log/kubelet.log", "kubelet", "--config", write("/etc/kubelet.yaml", kubeletConfig),
		"--hostname-override=node")
	t.Cleanup(func() {
		logs, _ := filepath.Glob("/var/log/pods/*/*/*.log")
		for _, log := range append(logs, "/var/log/kubelet.log") {
			if t.Failed() {
				t.Logf("%s ends with:\n%s", log, (&process{logPath: log}).logTail())
			}
		}
	})
	return n
}

// podName is that of the manifest. The kubelet adds the name of the node.
func podName(labels map[string]string) string {
	return strings.TrimSuffix(labels["io.kubernetes.pod.name"], "-node")
}

// waitRuns waits until a pod has a running container of Kelson, or one of etcd.
func (n *node) waitRuns(t *testing.T, pod string, isKelson bool) {
	t.Helper()
	eventually(t, pod+" runs its new image", func(ctx context.Context) error {
		list, err := n.runtime.ListContainers(ctx, &cri.ListContainersRequest{})
		if err != nil {
			return err
		}
		for _, container := range list.Containers {
			runs := container.State == cri.ContainerState_CONTAINER_RUNNING
			if runs && podName(container.Labels) == pod && (container.ImageRef == n.kelsonID) == isKelson {
				return nil
			}
		}
		return fmt.Errorf("no such container")
	})
}

// waitStopped waits until containerd has not shown a pod as running for two seconds: one that the kubelet was
// starting when its manifest disappeared may still come up.
func (n *node) waitStopped(t *testing.T, name string) {
	t.Helper()
	var quiet time.Time
	eventually(t, name+" has stopped", func(ctx context.Context) error {
		pods, err := n.runtime.ListPodSandbox(ctx, &cri.ListPodSandboxRequest{})
		if err != nil {
			return err
		}
		for _, pod := range pods.Items {
			if pod.State == cri.PodSandboxState_SANDBOX_READY && podName(pod.Labels) == name {
				quiet = time.Time{}
				return fmt.Errorf("it still runs")
			}
		}
		if quiet.IsZero() {
			quiet = time.Now()
		}
		if time.Since(quiet) < 2*time.Second {
			return fmt.Errorf("it has stopped just now")
		}
		return nil
	})
}

// output runs a program that has to succeed.
func output(t *testing.T, program string, args ...string) string {
	t.Helper()
	text, err := exec.Command(program, args...).CombinedOutput()
	if err != nil {
		t.Fatalf("%s %s: %v\n%s", program, strings.Join(args, " "), err, text)
	}
	return string(text)
}

// image packs a program of this machine and its libraries as a container image, and returns the path.
func image(t *testing.T, name, program string, args ...string) string {
	t.Helper()
	program, err := exec.LookPath(program)
	must(t, err, "find a program for "+name)
	var layer bytes.Buffer
	archive := tar.NewWriter(&layer)
	add := func(archive *tar.Writer, name string, content []byte) {
		header := tar.Header{Name: name, Mode: 0o755, Size: int64(len(content))}
		must(t, archive.WriteHeader(&header), "pack "+name)
		_, err := archive.Write(content)
		must(t, err, "pack "+name)
	}
	inside := "/usr/local/bin/" + filepath.Base(program)
	files := map[string]string{inside: program}
	for _, library := range regexp.MustCompile(`/\S+`).FindAllString(output(t, "ldd", program), -1) {
		files[library] = library
	}
	for target, source := range files {
		content, err := os.ReadFile(source)
		must(t, err, "read "+source)
		add(archive, target, content)
	}
	must(t, archive.Close(), "pack "+name)

	config, err := json.Marshal(map[string]any{
		"architecture": "amd64", "os": "linux",
		"config": map[string]any{"Entrypoint": nil, "Cmd": append([]string{inside}, args...),
			"Env": []string{"PATH=/usr/local/bin"}},
		"rootfs": map[string]any{"type": "layers",
			"diff_ids": []string{fmt.Sprintf("sha256:%x", sha256.Sum256(layer.Bytes()))}},
	})
	must(t, err, "describe "+name)
	list, err := json.Marshal([]any{map[string]any{
		"Config": "config.json", "RepoTags": []string{name}, "Layers": []string{"layer.tar"},
	}})
	must(t, err, "describe "+name)
	var whole bytes.Buffer
	archive = tar.NewWriter(&whole)
	add(archive, "manifest.json", list)
	add(archive, "config.json", config)
	add(archive, "layer.tar", layer.Bytes())
	must(t, archive.Close(), "pack "+name)
	path := filepath.Join(t.TempDir(), "image.tar")
	must(t, os.WriteFile(path, whole.Bytes(), 0o600), "write "+path)
	return path
}
