package kube

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"
)

// A namespace comes back from each source while the controllers and an operator run, and can be used afterwards.
func TestUndelete(t *testing.T) {
	for _, c := range []struct{ store, encrypted, killed string }{
		{"kelson", "", "history"},
		{"kelson", "secrets", "repository"},
		{"etcd", "", "snapshot"},
		{"etcd", "secrets", "history"},
	} {
		t.Run(strings.TrimSuffix(c.store+"-"+c.encrypted, "-"), func(t *testing.T) {
			t.Parallel()
			s := newShop(t, c.store, c.encrypted)
			for _, source := range []string{"history", "snapshot", "repository"} {
				if source != "repository" || c.store == "kelson" {
					s.undoNamespace(source, source == c.killed)
				}
			}
		})
	}
}

// Single objects come back with their dependents, and a bad change goes back.
func TestUndeleteObjects(t *testing.T) {
	t.Parallel()
	s := newShop(t, "kelson", "")
	want := s.fill("shop")
	foreground := metav1.DeletePropagationForeground
	must(t, s.api("Widget", "shop").Delete(background(), "main", metav1.DeleteOptions{}), "delete")
	must(t, s.api("StatefulSet", "shop").Delete(background(), "db", metav1.DeleteOptions{PropagationPolicy: &foreground}), "delete")
	must(t, s.api("Service", "shop").Delete(background(), "web", metav1.DeleteOptions{}), "delete")
	for _, key := range []string{"pods/shop/operated", "statefulsets/shop/", "persistentvolumeclaims/shop/"} {
		eventually(t, key+" is gone", func(ctx context.Context) error { return s.hasKeys(ctx, key, 0) })
	}
	list := s.undo()
	for _, name := range []string{"widget.test.example.com/main", "statefulset/db", "service/web"} {
		if !strings.Contains(list, "kelson undo -n shop "+name+" --since") {
			t.Fatalf("the list lacks %s", name)
		}
	}
	s.undo("-n", "shop", "svc/web")
	other := s.object("Service", "other", "", `"spec": {"type": "NodePort", "ports": [{"port": 80, "nodePort": `+s.nodePort("shop")+`}]}`)
	if _, err := s.api("Service", "default").Create(background(), other, metav1.CreateOptions{}); err == nil {
		t.Fatal("another Service has got the node port")
	}
	s.undo("-n", "shop", "sts", "db")
	s.undo("-n", "shop", "widget/main")
	s.use("shop", want)

	s.patch("shop", "StatefulSet", "db", `{"spec": {"persistentVolumeClaimRetentionPolicy": {"whenScaled": "Delete"}}}`)
	time.Sleep(3 * time.Second)
	before := time.Now().UTC().Format(time.RFC3339)
	time.Sleep(4 * time.Second)
	s.patch("shop", "Deployment", "web", `{"spec": {"template": {"spec": {"containers": [{"name": "c", "image": "bad"}]}}}}`)
	eventually(t, "the bad change is rolled out", s.hasRolled("shop", "web", "bad"))
	history := s.run(true, "history", "-n", "shop", "deploy/web")
	if !regexp.MustCompile(`Z, by kube\.test\n(.*\n)*  - spec\.[\d.]+: second\n  \+ spec\.[\d.]+: bad\n`).MatchString(history) {
		t.Fatal("the history does not show who has changed the image")
	}
	if said := s.undo("-n", "shop", "deploy/web", "--to-time="+before); strings.Contains(said, "pausing") {
		t.Fatal("the undo of a change needs no pause")
	}
	eventually(t, "the change is undone", s.hasRolled("shop", "web", "second"))

	s.patch("shop", "StatefulSet", "db", `{"spec": {"replicas": 0}}`)
	eventually(t, "the claims are gone", func(ctx context.Context) error { return s.hasKeys(ctx, "persistentvolumeclaims/shop/", 0) })
	// The StatefulSet alone would get empty claims.
	_, advice, _ := strings.Cut(s.run(false, "undo", "-n", "shop", "sts/db", "--to-time="+before), "restore the claims too: ")
	s.run(true, printedWords(advice)...)
	eventually(t, "the pods are back", s.hasRolled("shop", "db", "second"))
	eventually(t, "the claims have their volumes", s.claimsAreBound("shop"))
}

// If all is encrypted, neither the Lease nor the beginning of a deletion can be read.
func TestUndeleteEncrypted(t *testing.T) {
	t.Parallel()
	s := newShop(t, "kelson", "*.*")
	want := s.fill("shop")
	s.deleteNamespace("shop")
	from := "--from=" + s.backups
	advice := regexp.MustCompile(`--to-revision \d+`).FindString(s.run(false, "undo", "ns/shop", from))
	words := append([]string{"undo", "ns/shop", from}, strings.Fields(advice)...)
	if !strings.Contains(s.run(false, words...), "--controllers-stopped") {
		t.Fatal("it does not ask to stop the controllers")
	}
	s.stopControllers()
	s.run(true, append(words, "--controllers-stopped")...)
	s.startControllers()
	s.use("shop", want)
}

func (s *shop) undoNamespace(source string, isKilled bool) {
	t, namespace := s.t, "from-"+source
	want := s.fill(namespace)
	words := []string{"namespace/" + namespace}
	switch source {
	case "repository":
		words = append(words, "--from="+s.backups)
	case "snapshot":
		file := filepath.Join(s.dir, "nightly.db")
		s.run(true, "ctl", "snapshot", "save", file)
		words = append(words, "--from="+file)
	}
	s.deleteNamespace(namespace)
	if list := s.undo(words[1:]...); !strings.Contains(list, "kelson undo "+words[0]) {
		t.Fatal("the list lacks the namespace")
	}
	plan := s.undo(append(words, "--dry-run")...)
	if !strings.Contains(plan, "restore  statefulset "+namespace+"/db\n") || !strings.Contains(plan, "would pause") {
		t.Fatal("the plan lacks the StatefulSet or the pause")
	}
	must(t, s.hasKeys(background(), "replicasets/"+namespace+"/", 0), "the dry run has written")
	if isKilled {
		s.interrupt(namespace, words)
	}
	s.undo(words...)
	s.use(namespace, want)
	// A snapshot cannot show whether the changes since were part of the accident, so they are reported as conflicts.
	if said := s.run(source != "snapshot", append([]string{"undo"}, words...)...); !strings.Contains(said, "restored 0 of") {
		t.Fatal("a repetition brings back what the controllers have replaced")
	}
}

// interrupt kills the command when some ReplicaSets are back without their owners, and lets the controllers find them.
func (s *shop) interrupt(namespace string, words []string) {
	t := s.t
	ctx, cancel := context.WithTimeout(background(), patience)
	defer cancel()
	sets := s.etcd.Watch(ctx, "/registry/replicasets/"+namespace+"/", clientv3.WithPrefix(), clientv3.WithFilterDelete())
	command := s.command(append([]string{"undo"}, words...)...)
	must(t, command.Start(), "start the undo")
	written := <-sets
	must(t, command.Process.Kill(), "kill it")
	_ = command.Wait()
	if len(written.Events) == 0 {
		t.Fatal("it has written no ReplicaSet")
	}
	must(t, s.hasKeys(background(), "namespaces/"+namespace, 0), "it was killed before its end")
	s.awaitControllers()
	now, err := s.etcd.Get(background(), "none")
	must(t, err, "read the revision")
	_, err = s.etcd.Compact(background(), now.Header.Revision)
	must(t, err, "compact")
}

func (s *shop) deleteNamespace(name string) {
	must(s.t, s.clients.CoreV1().Namespaces().Delete(background(), name, metav1.DeleteOptions{}), "delete "+name)
	eventually(s.t, name+" is gone", func(ctx context.Context) error { return s.hasKeys(ctx, "namespaces/"+name, 0) })
}

// use scales, relabels and rolls each workload. Nothing else may be deleted or recreated.
func (s *shop) use(namespace string, want map[string]types.UID) {
	t := s.t
	isGenerated := func(name string, _ types.UID) bool {
		return regexp.MustCompile("^Pod/|^EndpointSlice/|/kube-root-ca").MatchString(name)
	}
	maps.DeleteFunc(want, isGenerated)
	check := func(step string, mayBeNew string) {
		t.Helper()
		s.awaitControllers()
		found, err := s.objects(namespace)
		must(t, err, "list the objects")
		maps.DeleteFunc(found, isGenerated)
		maps.DeleteFunc(found, func(name string, _ types.UID) bool {
			_, isOld := want[name]
			return !isOld && regexp.MustCompile(mayBeNew).MatchString(name)
		})
		if !maps.Equal(found, want) {
			t.Fatalf("after %s, %s has %v\ninstead of %v", step, namespace, found, want)
		}
		eventually(t, "the claims have their volumes", s.claimsAreBound(namespace))
	}
	check("the undo", "^$")
	eventually(t, "the controllers have made the pods", func(ctx context.Context) error { return s.hasKeys(ctx, "pods/"+namespace+"/", 7) })

	s.patch(namespace, "Deployment", "web", `{"spec": {"replicas": 4}}`)
	s.patch(namespace, "Deployment", "operated", `{"spec": {"replicas": 2}}`)
	s.patch(namespace, "StatefulSet", "db", `{"spec": {"replicas": 3}}`)
	s.patch(namespace, "Job", "report", `{"spec": {"parallelism": 2}}`)
	eventually(t, "there are more pods", func(ctx context.Context) error { return s.hasKeys(ctx, "pods/"+namespace+"/", 11) })
	const scaled = "^PersistentVolumeClaim/data-db-2$"
	check("scaling", scaled)

	pods, err := s.clients.CoreV1().Pods(namespace).List(background(), metav1.ListOptions{LabelSelector: "app=web"})
	must(t, err, "list the pods")
	s.patch(namespace, "Pod", pods.Items[0].Name, `{"metadata": {"labels": {"app": "debug"}}}`)
	for name := range want {
		kind, name, _ := strings.Cut(name, "/")
		if kind != "Namespace" && kind != "ControllerRevision" && kind != "Secret" {
			// An encrypted Secret that changes after a compaction could not be told from a new one.
			s.patch(namespace, kind, name, `{"metadata": {"labels": {"seen": "yes"}}}`)
		}
	}
	eventually(t, "the pod is replaced", func(ctx context.Context) error { return s.hasKeys(ctx, "pods/"+namespace+"/", 12) })
	check("relabelling", scaled)

	for _, workload := range [][2]string{{"Deployment", "web"}, {"Deployment", "operated"}, {"StatefulSet", "db"}} {
		s.patch(namespace, workload[0], workload[1], `{"spec": {"template": {"spec": {"containers": [{"name": "c", "image": "second"}]}}}}`)
		eventually(t, workload[1]+" is rolled", s.hasRolled(namespace, workload[1], "second"))
	}
	check("rolling", scaled+"|^ReplicaSet/|^ControllerRevision/")
}

func (s *shop) hasRolled(namespace, app, image string) func(context.Context) error {
	return func(ctx context.Context) error {
		pods, err := s.clients.CoreV1().Pods(namespace).List(ctx, metav1.ListOptions{LabelSelector: "app=" + app})
		if err != nil {
			return err
		}
		for _, pod := range pods.Items {
			if pod.Spec.Containers[0].Image != image || pod.DeletionTimestamp != nil {
				return errors.New(pod.Name + " is old")
			}
		}
		if wanted := map[string]int{"web": 4, "operated": 2, "db": 3}[app]; len(pods.Items) != wanted {
			return fmt.Errorf("there are %d pods", len(pods.Items))
		}
		return nil
	}
}

// printedWords returns the arguments of the command on the first line of a text. None of them has a space.
func printedWords(text string) []string {
	line, _, _ := strings.Cut(text, "\n")
	words := strings.Fields(strings.ReplaceAll(line, "'", ""))[1:]
	// shop.command adds the endpoints.
	return slices.DeleteFunc(words, func(word string) bool { return strings.HasPrefix(word, "--endpoints=") })
}

func (s *shop) command(words ...string) *exec.Cmd {
	command := exec.Command(s.storeBinary, append(words, "--endpoints="+s.members[0].url())...)
	command.Env = append(os.Environ(), "TMPDIR="+s.dir)
	return command
}

func (s *shop) run(succeeds bool, words ...string) string {
	s.t.Helper()
	said, err := s.command(words...).CombinedOutput()
	s.t.Logf("%v:\n%s", words, said)
	if (err == nil) != succeeds {
		s.t.Fatalf("it has ended with %v", err)
	}
	return string(said)
}

func (s *shop) undo(words ...string) string {
	s.t.Helper()
	return s.run(true, append([]string{"undo"}, words...)...)
}
