package kube

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/types"
)

// TestUndeleteAccidents draws an accident amid routine changes, and undoes it with the commands that `kelson undo`
// prints. Odd seeds run on Kelson, even ones on etcd. KELSON_UNDO_SEEDS=1..101 chooses the seeds.
func TestUndeleteAccidents(t *testing.T) {
	var first, end int
	_, err := fmt.Sscanf(cmp.Or(os.Getenv("KELSON_UNDO_SEEDS"), "1..21"), "%d..%d", &first, &end)
	must(t, err, "read KELSON_UNDO_SEEDS")
	for parity, store := range []string{"etcd", "kelson"} {
		t.Run(store, func(t *testing.T) {
			var s *shop
			for seed := first; seed < end; seed++ {
				if seed%2 != parity {
					continue
				}
				if s == nil {
					s = newShop(t, store, "", withQuickElection)
				}
				t.Run(fmt.Sprint(seed), func(t *testing.T) {
					own := &shop{world: s.world, t: t, probes: 100 * seed}
					(&accident{shop: own, seed: seed, namespace: fmt.Sprint("seed-", seed)}).play()
				})
			}
		})
	}
}

// accident has a namespace with a Helm release, a directory of manifests, and a definition with its resources.
type accident struct {
	*shop
	seed      int
	namespace string
	dir       string
}

func (a *accident) play() {
	t, random := a.t, rand.New(rand.NewPCG(uint64(a.seed), 0))
	kinds := [][]string{
		{"kubectl", "delete", "namespace", a.namespace},
		{"kubectl", "delete", "all,configmaps,secrets", "--all"},
		{"helm", "uninstall", "release", fmt.Sprint("--keep-history=", random.IntN(2) == 0)},
		{"kubectl", "delete", "-f", "manifests"},
		{"kubectl", "delete", "-f", "definition.json"},
	}
	// Any ten seeds in a row have each accident on each store.
	kind := a.seed / 2 % len(kinds)
	ownsNamespace := random.IntN(2) == 0
	takesRoutine := kind < 2 || kind == 3 && ownsNamespace
	a.install(ownsNamespace)

	neighbours := a.startRoutine(a.namespace+"-other", random)
	locals := a.startRoutine(a.namespace, random)
	for range 1 + random.IntN(3) {
		time.Sleep(time.Duration(random.IntN(3000)) * time.Millisecond)
		a.patch(a.namespace, "Secret", "password", fmt.Sprintf(`{"stringData": {"password": "%d"}}`, random.Int()))
	}
	a.create(a.namespace, "ConfigMap", "only-copy", "", `"data": {"late": "yes"}`)
	if takesRoutine {
		locals.stop()
	}
	want := a.contents()
	before, err := a.etcd.Get(background(), "none")
	must(t, err, "read the revision")
	t.Log("the accident: ", kinds[kind])
	a.tool(kinds[kind]...)
	time.Sleep(time.Duration(random.IntN(4000)) * time.Millisecond)

	a.followList(func(row deletion) bool {
		isRoutine := strings.Contains(row.Deleted, "/routine-") && (!takesRoutine || strings.Contains(row.Deleted, "-other/"))
		return row.Revision > before.Header.Revision && !isRoutine
	})
	a.awaitControllers()
	neighbours.check()
	locals.check()
	found := a.contents()
	for _, name := range slices.Concat(slices.Sorted(maps.Keys(want)), slices.Sorted(maps.Keys(found))) {
		if found[name] != want[name] {
			t.Fatalf("%s is\n%s\ninstead of\n%s", name, found[name], want[name])
		}
	}
	a.tool("helm", "upgrade", "release", "chart", "--set", "image=third", "--force-conflicts")
	a.tool("kubectl", "set", "image", "deployment/applied", "c=third")
	for _, name := range []string{"released", "applied"} {
		a.tool("kubectl", "rollout", "status", "deployment/"+name, "--timeout=90s")
	}
	a.awaitRunning()
}

// deletion is a row of the list of `kelson undo`.
type deletion struct {
	Revision              int64
	Deleted, Key, Command string
	Parts                 []deletion
}

// followList runs the command of each row with a part of the accident. As the list advises, it adds the objects of the
// accident to an interval that also has others.
func (a *accident) followList(isWanted func(deletion) bool) {
	listed, err := a.command("undo", "--write-out=json", "--rows=10000").Output()
	must(a.t, err, "list the deletions")
	var rows []deletion
	must(a.t, json.Unmarshal(listed, &rows), "read the list")
	for _, row := range rows {
		parts := row.Parts
		if parts == nil {
			parts = []deletion{row}
		}
		var keys []string
		for _, part := range parts {
			if isWanted(part) {
				keys = append(keys, part.Key)
			}
		}
		if words := printedWords(row.Command); len(keys) == len(parts) {
			a.run(true, words...)
		} else if len(keys) > 0 {
			a.run(true, append(words, keys...)...)
		}
	}
}

// tool runs kubectl or Helm in the directory and the namespace of the accident.
func (a *accident) tool(words ...string) {
	a.t.Helper()
	program := binary(a.t, strings.ToUpper(words[0])+"_BIN", "../../target/peers/helm/bin/"+words[0])
	command := exec.Command(program, append(words[1:], "--namespace="+a.namespace)...)
	command.Dir = a.dir
	command.Env = append(os.Environ(), "HOME="+a.world.dir, "KUBECONFIG="+filepath.Join(a.world.dir, "kubeconfig"))
	if said, err := command.CombinedOutput(); err != nil {
		a.t.Fatalf("%v: %v\n%s", words, err, said)
	}
}

func (a *accident) things() schema.GroupVersionResource {
	return schema.GroupVersionResource{Group: a.namespace + ".example.com", Version: "v1", Resource: "widgets"}
}

// install makes the objects. With ownsNamespace, the namespace is one of the manifests.
func (a *accident) install(ownsNamespace bool) {
	a.dir = a.t.TempDir()
	write := func(name, text string) {
		path := filepath.Join(a.dir, name)
		must(a.t, os.MkdirAll(filepath.Dir(path), 0o700), "make a directory")
		must(a.t, os.WriteFile(path, []byte(text), 0o600), "write "+name)
	}
	manifest := func(dir, kind, name, fields string) {
		text, err := a.object(kind, name, "", fields).MarshalJSON()
		must(a.t, err, "encode "+name)
		write(fmt.Sprintf("%s/%s-%s.yaml", dir, kind, name), string(text))
	}
	for dir, name := range map[string]string{"chart/templates": "released", "manifests": "applied"} {
		image := map[string]string{"released": "{{ .Values.image }}", "applied": "first"}[name]
		manifest(dir, "Deployment", name, `"spec": {"replicas": 2, `+strings.Replace(podsOf(name), "first", image, 1)+`}`)
		manifest(dir, "Service", name, fmt.Sprintf(`"spec": {"selector": {"app": %q}, "ports": [{"port": 80}]}`, name))
		manifest(dir, "ConfigMap", name, `"data": {"database": "production"}`)
		manifest(dir, "ServiceAccount", name, "")
		write(dir+"/role.yaml", fmt.Sprintf(`{"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole",
			"metadata": {"name": "%s-%s"}, "rules": [{"apiGroups": [""], "resources": ["nodes"], "verbs": ["list"]}]}`, a.namespace, name))
	}
	const pod = `"restartPolicy": "Never", "containers": [{"name": "c", "image": "first"}]`
	manifest("manifests", "Secret", "password", `"stringData": {"password": "first"}`)
	manifest("manifests", "Job", "report", `"spec": {"backoffLimit": 0, "template": {"spec": {`+pod+`}}}`)
	manifest("manifests", "Pod", "bare", `"spec": {`+pod+`}`)
	write("chart/Chart.yaml", `{"apiVersion": "v2", "name": "shop", "version": "1.0.0"}`)
	definition, err := widgetDefinition().MarshalJSON()
	must(a.t, err, "encode the definition")
	write("definition.json", strings.ReplaceAll(string(definition), widgets.Group, a.things().Group))
	if ownsNamespace {
		write("manifests/Namespace.yaml", fmt.Sprintf(`{"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": %q}}`, a.namespace))
	}

	namespaces := []string{a.namespace, a.namespace + "-other"}
	for _, name := range namespaces {
		_, err := a.clients.CoreV1().Namespaces().Create(background(), namespaceNamed(name), metav1.CreateOptions{})
		must(a.t, err, "create the namespace")
	}
	a.tool("kubectl", "apply", "--validate=false", "-f", "definition.json", "-f", "manifests")
	a.tool("helm", "install", "release", "chart", "--set", "image=first")
	a.tool("helm", "upgrade", "release", "chart", "--set", "image=second")
	for _, name := range namespaces {
		thing := a.object("Widget", "thing", "", `"spec": {"size": 3}`)
		thing.SetAPIVersion(a.things().GroupVersion().String())
		eventually(a.t, "the definition is served", func(ctx context.Context) error {
			_, err := a.dynamic.Resource(a.things()).Namespace(name).Create(ctx, thing, metav1.CreateOptions{})
			return err
		})
	}
	a.tool("kubectl", "rollout", "status", "deployment/released", "--timeout=90s")
	a.awaitRunning()
}

// awaitRunning returns when both Deployments, the Job and the pod without an owner run, and no dead pod is left.
func (a *accident) awaitRunning() {
	eventually(a.t, "all workloads run", func(ctx context.Context) error {
		pods, err := a.clients.CoreV1().Pods(a.namespace).List(ctx, metav1.ListOptions{})
		if err != nil {
			return err
		}
		var found []string
		for _, pod := range pods.Items {
			if workload, _, _ := strings.Cut(pod.Name, "-"); workload != "routine" {
				found = append(found, workload+":"+string(pod.Status.Phase))
			}
		}
		const want = "applied:Running applied:Running bare:Running released:Running released:Running report:Running"
		if strings.Join(found, " ") != want {
			return fmt.Errorf("the pods are %v", found)
		}
		return nil
	})
}

// contents returns the objects of this seed without their status, except routine ones and those that controllers recreate.
func (a *accident) contents() map[string]string {
	resources := []schema.GroupVersionResource{
		a.things(),
		{Version: "v1", Resource: "namespaces"},
		{Group: "rbac.authorization.k8s.io", Version: "v1", Resource: "clusterroles"},
		{Group: "apiextensions.k8s.io", Version: "v1", Resource: "customresourcedefinitions"},
	}
	all := map[string]string{}
	for _, resource := range slices.AppendSeq(resources, maps.Values(undeleted)) {
		eventually(a.t, "list "+resource.Resource, func(ctx context.Context) error {
			list, err := a.dynamic.Resource(resource).List(ctx, metav1.ListOptions{})
			if err != nil {
				return err
			}
			for _, object := range list.Items {
				kind, place := object.GetKind(), object.GetNamespace()+"/"+object.GetName()
				isOwn := slices.ContainsFunc([]string{"/", "-", "."}, func(next string) bool { return strings.Contains(place+"/", a.namespace+next) })
				isGenerated := kind == "EndpointSlice" || kind == "Pod" && object.GetOwnerReferences() != nil || object.GetName() == "kube-root-ca.crt"
				if !isOwn || isGenerated || strings.HasPrefix(object.GetName(), "routine-") {
					continue
				}
				delete(object.Object, "status")
				object.SetManagedFields(nil)
				object.SetResourceVersion("")
				if kind == "Pod" {
					// A pod that runs once gets a new one.
					object.SetUID("")
				}
				all[kind+" "+place] = fmt.Sprint(object.Object)
			}
			return nil
		})
	}
	return all
}

// routine creates, updates and deletes ConfigMaps and pods without an owner, as an application or a CI runner does.
type routine struct {
	*shop
	namespace string
	// values has the annotation of each object that must exist, by its kind and its name.
	values map[[2]string]string
	stop   func()
}

func (s *shop) startRoutine(namespace string, seeds *rand.Rand) *routine {
	r := &routine{shop: s, namespace: namespace, values: map[[2]string]string{}}
	random := rand.New(rand.NewPCG(seeds.Uint64(), 0))
	pause := []time.Duration{0, time.Second, 10 * time.Second}[random.IntN(3)]
	steps, last := 0, ""
	r.stop = sync.OnceFunc(keepDoing(func(ctx context.Context) {
		steps++
		kind, value := []string{"ConfigMap", "Pod"}[steps/3%2], fmt.Sprint(random.Int())
		annotation := fmt.Sprintf(`"annotations": {"value": %q}`, value)
		api := s.api(kind, namespace)
		var err error
		switch {
		case steps%3 == 0 || last == "":
			last = fmt.Sprint("routine-", steps)
			fields := map[string]string{"Pod": `"spec": {"containers": [{"name": "c", "image": "first"}]}`}[kind]
			_, err = api.Create(background(), s.object(kind, last, annotation, fields), metav1.CreateOptions{})
			r.values[[2]string{kind, last}] = value
		case steps%3 == 1 || random.IntN(4) == 0:
			_, err = api.Patch(background(), last, types.MergePatchType, []byte(`{"metadata": {`+annotation+`}}`), metav1.PatchOptions{})
			r.values[[2]string{kind, last}] = value
		default:
			err = api.Delete(background(), last, metav1.DeleteOptions{})
			delete(r.values, [2]string{kind, last})
			select {
			case <-time.After(pause):
			case <-ctx.Done():
			}
		}
		if err != nil {
			s.t.Errorf("the routine in %s: %v", namespace, err)
		}
	}))
	s.t.Cleanup(r.stop)
	return r
}

// check stops the routine. No object that it has deleted may be back, and each other one must have its last value.
func (r *routine) check() {
	r.stop()
	found := map[[2]string]string{}
	for _, kind := range []string{"ConfigMap", "Pod"} {
		list, err := r.api(kind, r.namespace).List(background(), metav1.ListOptions{})
		must(r.t, err, "list the routine objects")
		for _, object := range list.Items {
			if strings.HasPrefix(object.GetName(), "routine-") {
				found[[2]string{kind, object.GetName()}] = object.GetAnnotations()["value"]
			}
		}
	}
	if !maps.Equal(found, r.values) {
		r.t.Fatalf("%s has %v\ninstead of %v", r.namespace, found, r.values)
	}
}
