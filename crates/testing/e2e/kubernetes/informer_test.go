package server

import (
	"context"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"net"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/fields"
	"k8s.io/apimachinery/pkg/util/wait"
	typedv1 "k8s.io/client-go/kubernetes/typed/core/v1"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/cache"

	"go.etcd.io/etcd/server/v3/embed"
)

const namespace = "default"

func TestInformerContinuesAcrossANeedlessSkip(t *testing.T) {
	plane := startControlPlane(t)
	before := plane.create("before")
	plane.untilInformerHas("before")

	plane.store.Close()
	plane.store = must(embed.StartAfterReboot(plane.config))

	if after := plane.create("after"); after < before+10_000 {
		t.Fatalf("no skip between the revisions %d and %d", before, after)
	}
	plane.untilInformerHas("after", "before")
	if repeats := plane.updates.Load(); repeats != 0 {
		t.Fatalf("the informer has listed %d objects again", repeats)
	}
}

func TestInformerRecoversFromARollback(t *testing.T) {
	plane := startControlPlane(t)
	data, older := filepath.Join(plane.config.Dir, "data"), t.TempDir()
	plane.create("kept")
	plane.create("revived")

	plane.store.Close()
	check(os.CopyFS(older, os.DirFS(data)))
	plane.store = must(embed.StartEtcd(plane.config))

	plane.create("lost")
	check(plane.client.ConfigMaps(namespace).Delete(t.Context(), "revived", metav1.DeleteOptions{}))
	plane.untilInformerHas("kept", "lost")

	plane.store.Close()
	check(os.RemoveAll(data))
	check(os.Rename(older, data))
	plane.store = must(embed.StartEtcd(plane.config))

	plane.create("new")
	plane.untilInformerHas("kept", "new", "revived")
}

// controlPlane is a store, a real API server, and an informer of config maps.
type controlPlane struct {
	t        *testing.T
	config   *embed.Config
	store    *embed.Etcd
	client   *typedv1.CoreV1Client
	informer cache.Store
	// The tests change no object, so each update comes from a second list.
	updates atomic.Int64
}

func startControlPlane(t *testing.T) *controlPlane {
	config := embed.NewConfig()
	config.Dir = t.TempDir()
	config.ListenClientUrls = []url.URL{{Scheme: "http", Host: freeAddress().String()}}
	config.ListenPeerUrls = []url.URL{{Scheme: "http", Host: freeAddress().String()}}
	config.AdvertisePeerUrls = config.ListenPeerUrls
	config.InitialCluster = config.InitialClusterFromName(config.Name)

	plane := &controlPlane{t: t, config: config, store: must(embed.StartEtcd(config))}
	t.Cleanup(func() { plane.store.Close() })
	plane.client = startAPIServer(t, config.ListenClientUrls[0])
	plane.until("the namespace exists", func() error {
		_, err := plane.client.Namespaces().Get(t.Context(), namespace, metav1.GetOptions{})
		return err
	})

	store, controller := cache.NewInformerWithOptions(cache.InformerOptions{
		ListerWatcher: cache.NewListWatchFromClient(plane.client.RESTClient(), "configmaps", namespace, fields.Everything()),
		ObjectType:    &corev1.ConfigMap{},
		Handler:       cache.ResourceEventHandlerFuncs{UpdateFunc: func(_, _ any) { plane.updates.Add(1) }},
	})
	plane.informer = store
	go controller.RunWithContext(t.Context())
	return plane
}

// startAPIServer runs the program in STENTOR_TEST_APISERVER until the test ends.
func startAPIServer(t *testing.T, store url.URL) *typedv1.CoreV1Client {
	dir, address, token := t.TempDir(), freeAddress(), rand.Text()
	key := x509.MarshalPKCS1PrivateKey(must(rsa.GenerateKey(rand.Reader, 2048)))
	check(os.WriteFile(filepath.Join(dir, "key"), pem.EncodeToMemory(&pem.Block{Type: "RSA PRIVATE KEY", Bytes: key}), 0o600))
	check(os.WriteFile(filepath.Join(dir, "tokens"), []byte(token+",test,1,system:masters\n"), 0o600))

	server := exec.CommandContext(t.Context(), os.Getenv("STENTOR_TEST_APISERVER"),
		"--etcd-servers="+store.String(), "--cert-dir=.", "--token-auth-file=tokens",
		"--bind-address=127.0.0.1", "--advertise-address=127.0.0.1", fmt.Sprint("--secure-port=", address.Port),
		"--endpoint-reconciler-type=none", "--service-cluster-ip-range=10.96.0.0/12",
		"--service-account-key-file=key", "--service-account-signing-key-file=key", "--service-account-issuer=test")
	server.Dir, server.Stderr = dir, t.Output()
	check(server.Start())
	t.Cleanup(func() { _ = server.Wait() })

	return must(typedv1.NewForConfig(&rest.Config{
		Host:            "https://" + address.String(),
		BearerToken:     token,
		TLSClientConfig: rest.TLSClientConfig{Insecure: true},
	}))
}

// create makes a config map, and returns its revision.
func (p *controlPlane) create(name string) (revision int64) {
	maps := p.client.ConfigMaps(namespace)
	p.until("create "+name, func() error {
		created, err := maps.Create(p.t.Context(), &corev1.ConfigMap{ObjectMeta: metav1.ObjectMeta{Name: name}}, metav1.CreateOptions{})
		if errors.IsAlreadyExists(err) {
			created, err = maps.Get(p.t.Context(), name, metav1.GetOptions{})
		}
		if err == nil {
			revision, err = strconv.ParseInt(created.ResourceVersion, 10, 64)
		}
		return err
	})
	return revision
}

func (p *controlPlane) untilInformerHas(sortedNames ...string) {
	p.until(fmt.Sprint("the informer has ", sortedNames), func() error {
		var names []string
		for _, object := range p.informer.List() {
			names = append(names, object.(*corev1.ConfigMap).Name)
		}
		if slices.Sort(names); !slices.Equal(names, sortedNames) {
			return fmt.Errorf("it has %v", names)
		}
		return nil
	})
}

func (p *controlPlane) until(what string, attempt func() error) {
	var last error
	succeeds := func(context.Context) (bool, error) {
		last = attempt()
		return last == nil, nil
	}
	if wait.PollUntilContextTimeout(p.t.Context(), 100*time.Millisecond, 2*time.Minute, true, succeeds) != nil {
		p.t.Fatalf("%s: %v", what, last)
	}
}

func freeAddress() *net.TCPAddr {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	defer listener.Close()
	return listener.Addr().(*net.TCPAddr)
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}
