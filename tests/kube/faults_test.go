package kube

// Partitions and power cuts for the members of a world. Each member's files are on a disk image, and its
// peers reach it through a relay.

import (
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"slices"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/prometheus/procfs"
)

const ownMounts = "KELSON_TEST_MOUNTS"

// hasOwnMounts runs the calling test again in a mount namespace, so that no image stays mounted.
func hasOwnMounts(t *testing.T) bool {
	if os.Getenv(ownMounts) != "" {
		return true
	}
	if os.Getuid() != 0 {
		t.Fatal("disk images need root")
	}
	self, err := os.Executable()
	must(t, err, "find the test program")
	command := exec.Command(self, "-test.v", "-test.timeout=0", "-test.run=^"+t.Name()+"$")
	command.Env = append(os.Environ(), ownMounts+"=1")
	command.Stdout, command.Stderr = os.Stdout, os.Stderr
	command.SysProcAttr = &syscall.SysProcAttr{Unshareflags: syscall.CLONE_NEWNS, Pdeathsig: syscall.SIGKILL}
	must(t, command.Run(), "run the test with its own mounts")
	return false
}

// withImages puts the data directory of each member on an ext4 image.
func withImages(t *testing.T, w *world) {
	for _, m := range w.members {
		must(t, os.Mkdir(w.dataDir(m), 0o700), "make a mount point")
		output(t, "mkfs.ext4", "-q", w.dataDir(m)+".image", "4G")
		mount(t, w, m)
		t.Cleanup(func() { output(t, "umount", "--lazy", w.dataDir(m)) })
	}
}

func mount(t *testing.T, w *world, m *member) {
	output(t, "mount", "-o", "loop", w.dataDir(m)+".image", w.dataDir(m))
}

// cutPower ends members, and drops all that they have not synced.
func cutPower(t *testing.T, w *world, members []*member) {
	for _, m := range members {
		output(t, "xfs_io", "-x", "-c", "shutdown", w.dataDir(m))
	}
	for _, m := range members {
		m.process.kill()
		output(t, "umount", w.dataDir(m))
		mount(t, w, m)
	}
}

// network carries the traffic between members.
type network struct {
	lock sync.Mutex
	// apart are the processes that reach no peer, by the names of their members.
	apart map[string]int
	// held counts how often a partition has held bytes back.
	held int
}

func (n *network) relayAll(t *testing.T, w *world) {
	for _, m := range w.members {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		must(t, err, "start a relay")
		t.Cleanup(func() { listener.Close() })
		m.relay = listener.Addr().String()
		go func() {
			for {
				caller, err := listener.Accept()
				if err != nil {
					return
				}
				go n.relay(caller, m)
			}
		}()
	}
}

// isolate cuts members off from all their peers for a time. Clients still reach them.
func (n *network) isolate(members []*member, duration time.Duration) error {
	n.lock.Lock()
	n.apart, n.held = map[string]int{}, 0
	for _, m := range members {
		n.apart[m.name] = m.process.command.Process.Pid
	}
	n.lock.Unlock()
	time.Sleep(duration)
	n.lock.Lock()
	defer n.lock.Unlock()
	if n.apart = nil; n.held == 0 {
		return errors.New("the partition has held nothing back")
	}
	return nil
}

func (n *network) relay(caller net.Conn, to *member) {
	defer caller.Close()
	callee, err := net.Dial("tcp", to.peerAddress())
	if err != nil {
		return
	}
	defer callee.Close()
	socket := sync.OnceValue(func() string { return socketOf(caller) })
	isCut := func() bool {
		n.lock.Lock()
		defer n.lock.Unlock()
		for name, pid := range n.apart {
			if name == to.name || owns(pid, socket()) {
				n.held++
				return true
			}
		}
		return false
	}
	ended := make(chan struct{}, 2)
	for _, ends := range [][2]net.Conn{{caller, callee}, {callee, caller}} {
		go func() {
			_, _ = io.Copy(gate{ends[0], isCut}, ends[1])
			ended <- struct{}{}
		}()
	}
	<-ended
}

// gate delays bytes while it is closed, as TCP does when packets are lost.
type gate struct {
	to       io.Writer
	isClosed func() bool
}

func (g gate) Write(bytes []byte) (int, error) {
	for g.isClosed() {
		time.Sleep(100 * time.Millisecond)
	}
	return g.to.Write(bytes)
}

// socketOf names the other end of a connection as /proc does. All members call from one address, so only
// the owner of that socket tells who calls.
func socketOf(connection net.Conn) string {
	proc, _ := procfs.NewDefaultFS()
	sockets, _ := proc.NetTCP()
	here, there := connection.LocalAddr().(*net.TCPAddr), connection.RemoteAddr().(*net.TCPAddr)
	for _, socket := range sockets {
		if socket.LocalPort == uint64(there.Port) && socket.RemPort == uint64(here.Port) {
			return fmt.Sprintf("socket:[%d]", socket.Inode)
		}
	}
	return "closed"
}

func owns(pid int, socket string) bool {
	process, err := procfs.NewProc(pid)
	if err != nil {
		return false
	}
	files, _ := process.FileDescriptorTargets()
	return slices.Contains(files, socket)
}
