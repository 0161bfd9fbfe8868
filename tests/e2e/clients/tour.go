// Tests common client-go operations against the cluster in KUBECONFIG.
// The typed clients use protobuf, like those of Kubernetes components.
package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log"
	"net/http"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	corev1 "k8s.io/api/core/v1"
	policyv1 "k8s.io/api/policy/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/fields"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/util/wait"
	applycorev1 "k8s.io/client-go/applyconfigurations/core/v1"
	"k8s.io/client-go/discovery/cached/memory"
	"k8s.io/client-go/dynamic"
	"k8s.io/client-go/kubernetes"
	"k8s.io/client-go/kubernetes/scheme"
	"k8s.io/client-go/metadata"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/restmapper"
	"k8s.io/client-go/tools/cache"
	"k8s.io/client-go/tools/clientcmd"
	"k8s.io/client-go/tools/leaderelection"
	"k8s.io/client-go/tools/leaderelection/resourcelock"
	"k8s.io/client-go/tools/remotecommand"
	"k8s.io/client-go/util/exec"
	"k8s.io/client-go/util/retry"
)

const (
	namespace = "go"
	image     = "docker.io/library/kontiki-hello:1"
)

type tour struct {
	context.Context
	config *rest.Config
	client *kubernetes.Clientset
}

func check(err error) {
	if err != nil {
		log.Panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func expect[T comparable](what string, got, wanted T) {
	if got != wanted {
		log.Panicf("%s: %v and not %v", what, got, wanted)
	}
}

func (t tour) waitUntil(what string, holds func() bool) {
	poll := func(context.Context) (bool, error) { return holds(), nil }
	if err := wait.PollUntilContextCancel(t, 100*time.Millisecond, true, poll); err != nil {
		log.Panicf("%s: %v", what, err)
	}
}

func (t tour) answersAreProtobuf() {
	var contentType string
	t.client.CoreV1().RESTClient().Get().Resource("namespaces").Name(namespace).Do(t).ContentType(&contentType)
	expect("the type of an answer", contentType, runtime.ContentTypeProtobuf)
}

func (t tour) anInformerSeesEveryUpdateOfWritersThatRace() {
	maps := t.client.CoreV1().ConfigMaps(namespace)
	source := cache.NewListWatchFromClient(t.client.CoreV1().RESTClient(), "configmaps", namespace, fields.OneTermEqualSelector("metadata.name", "counter"))
	informer := cache.NewSharedInformer(source, &corev1.ConfigMap{}, 0)
	seen := make(chan string, 100)
	count := func(object any) string { return object.(*corev1.ConfigMap).Data["count"] }
	must(informer.AddEventHandler(cache.ResourceEventHandlerFuncs{
		AddFunc:    func(object any) { seen <- count(object) },
		UpdateFunc: func(_, object any) { seen <- count(object) },
		DeleteFunc: func(any) { seen <- "deleted" },
	}))
	go informer.Run(t.Done())
	t.waitUntil("the informer has listed", informer.HasSynced)

	must(maps.Create(t, &corev1.ConfigMap{ObjectMeta: metav1.ObjectMeta{Name: "counter"}, Data: map[string]string{"count": "0"}}, metav1.CreateOptions{}))
	const writers = 20
	var done sync.WaitGroup
	for range [writers]int{} {
		done.Add(1)
		go func() {
			defer done.Done()
			check(retry.RetryOnConflict(wait.Backoff{Steps: writers, Duration: time.Millisecond}, func() error {
				counter := must(maps.Get(t, "counter", metav1.GetOptions{}))
				counter.Data["count"] = strconv.Itoa(must(strconv.Atoi(count(counter))) + 1)
				_, err := maps.Update(t, counter, metav1.UpdateOptions{})
				return err
			}))
		}()
	}
	done.Wait()
	check(maps.Delete(t, "counter", metav1.DeleteOptions{}))
	t.waitUntil("the informer has seen all changes", func() bool { return len(seen) >= writers+2 })
	for number := 0; number <= writers; number++ {
		expect("the next count", <-seen, strconv.Itoa(number))
	}
	expect("the last change", <-seen, "deleted")
}

func (t tour) managersKeepTheirOwnFields() {
	maps := t.client.CoreV1().ConfigMaps(namespace)
	apply := func(manager string, force bool, data map[string]string) (*corev1.ConfigMap, error) {
		return maps.Apply(t, applycorev1.ConfigMap("shared", namespace).WithData(data), metav1.ApplyOptions{FieldManager: manager, Force: force})
	}
	must(apply("first", false, map[string]string{"a": "1", "b": "1"}))
	_, err := apply("second", false, map[string]string{"b": "2"})
	expect("a conflict of managers", apierrors.HasStatusCause(err, metav1.CauseTypeFieldManagerConflict), true)
	shared := must(apply("second", true, map[string]string{"b": "2"}))
	expect("what the first still has", fmt.Sprint(must(applycorev1.ExtractConfigMap(shared, "first")).Data), "map[a:1]")
}

func (t tour) kindsAreFoundByDiscovery() {
	mapper := restmapper.NewDeferredDiscoveryRESTMapper(memory.NewMemCacheClient(t.client.Discovery()))
	resource := must(mapper.RESTMapping(schema.GroupKind{Kind: "ConfigMap"})).Resource
	whole := must(must(dynamic.NewForConfig(t.config)).Resource(resource).Namespace(namespace).Get(t, "shared", metav1.GetOptions{}))
	expect("the data", fmt.Sprint(whole.Object["data"]), "map[a:1 b:2]")
	partial := must(must(metadata.NewForConfig(t.config)).Resource(resource).Namespace(namespace).List(t, metav1.ListOptions{FieldSelector: "metadata.name=shared"}))
	expect("the metadata alone", partial.Items[0].UID, whole.GetUID())
}

// uninterruptedLock completes a renewal that is in flight when the leader resigns. If the server applies a canceled
// renewal, client-go releases the Lease with a stale resourceVersion and does not retry.
type uninterruptedLock struct{ resourcelock.Interface }

func (l uninterruptedLock) Update(ctx context.Context, record resourcelock.LeaderElectionRecord) error {
	return l.Interface.Update(context.WithoutCancel(ctx), record)
}

func (t tour) aLeaderHandsOver() {
	leaders := make(chan string, 2)
	campaign := func(identity string) context.CancelFunc {
		running, resign := context.WithCancel(t)
		lock := must(resourcelock.New(resourcelock.LeasesResourceLock, namespace, "leader", nil, t.client.CoordinationV1(), resourcelock.ResourceLockConfig{Identity: identity}))
		go leaderelection.RunOrDie(running, leaderelection.LeaderElectionConfig{
			Lock: uninterruptedLock{lock}, LeaseDuration: time.Hour, RenewDeadline: time.Minute, RetryPeriod: 100 * time.Millisecond, ReleaseOnCancel: true,
			Callbacks: leaderelection.LeaderCallbacks{OnStartedLeading: func(context.Context) { leaders <- identity }, OnStoppedLeading: func() {}},
		})
		return resign
	}
	next := func() string {
		t.waitUntil("somebody leads", func() bool { return len(leaders) > 0 })
		return <-leaders
	}
	resign := campaign("first")
	expect("the leader", next(), "first")
	defer campaign("second")()
	resign()
	expect("the next leader", next(), "second")
}

func (t tour) aPodIsEnteredAndEvicted() {
	pods := t.client.CoreV1().Pods(namespace)
	pod := &corev1.Pod{ObjectMeta: metav1.ObjectMeta{Name: "web"}, Spec: corev1.PodSpec{Containers: []corev1.Container{{Name: "web", Image: image}}}}
	t.waitUntil("the namespace has its account", func() bool {
		_, err := t.client.CoreV1().ServiceAccounts(namespace).Get(t, "default", metav1.GetOptions{})
		return err == nil
	})
	must(pods.Create(t, pod, metav1.CreateOptions{}))
	t.waitUntil("the pod runs", func() bool { return must(pods.Get(t, "web", metav1.GetOptions{})).Status.Phase == corev1.PodRunning })

	options := &corev1.PodExecOptions{Command: []string{"sh", "-c", "read line; echo got $line; exit 3"}, Stdin: true, Stdout: true}
	url := t.client.CoreV1().RESTClient().Post().Namespace(namespace).Resource("pods").Name("web").SubResource("exec").VersionedParams(options, scheme.ParameterCodec).URL()
	for _, executor := range []remotecommand.Executor{
		must(remotecommand.NewWebSocketExecutor(t.config, http.MethodGet, url.String())),
		must(remotecommand.NewSPDYExecutor(t.config, http.MethodPost, url)),
	} {
		var output bytes.Buffer
		var exit exec.CodeExitError
		err := executor.StreamWithContext(t, remotecommand.StreamOptions{Stdin: strings.NewReader("hello\n"), Stdout: &output})
		if !errors.As(err, &exit) {
			log.Panicf("%T: no exit code, but %v", executor, err)
		}
		expect("the exit code", exit.Code, 3)
		expect("the output", output.String(), "got hello\n")
	}

	eviction := &policyv1.Eviction{ObjectMeta: metav1.ObjectMeta{Name: "web"}, DeleteOptions: metav1.NewDeleteOptions(1)}
	check(pods.EvictV1(t, eviction))
	t.waitUntil("the pod is gone", func() bool {
		_, err := pods.Get(t, "web", metav1.GetOptions{})
		return apierrors.IsNotFound(err)
	})
}

func main() {
	limited, cancel := context.WithTimeout(context.Background(), 3*time.Minute)
	defer cancel()
	config := must(clientcmd.BuildConfigFromFlags("", os.Getenv("KUBECONFIG")))
	config.QPS = -1
	typed := rest.CopyConfig(config)
	typed.ContentType = runtime.ContentTypeProtobuf
	t := tour{limited, config, must(kubernetes.NewForConfig(typed))}

	must(t.client.CoreV1().Namespaces().Create(t, &corev1.Namespace{ObjectMeta: metav1.ObjectMeta{Name: namespace}}, metav1.CreateOptions{}))
	t.answersAreProtobuf()
	t.anInformerSeesEveryUpdateOfWritersThatRace()
	t.managersKeepTheirOwnFields()
	t.kindsAreFoundByDiscovery()
	t.aLeaderHandsOver()
	t.aPodIsEnteredAndEvicted()
	check(t.client.CoreV1().Namespaces().Delete(t, namespace, metav1.DeleteOptions{}))
	fmt.Println("done")
}
