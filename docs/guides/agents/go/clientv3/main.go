// An agent that keeps a file in DIR/tasks for each key below /task/17/. It reads stentorctl's variables, and also works
// with etcd. With Stentor, prefer the package in ../follow, which notices more and lists less.
//
//	ETCDCTL_ENDPOINTS=127.0.0.1:2379 go run . DIR
package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log"
	"math/rand/v2"
	"os"
	"strconv"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/connectivity"
)

const prefix = "/task/17/"

// Without a deadline, clientv3 waits forever for a cluster that it can't reach, and reports nothing. Both are guesses.
const (
	connectTimeout = 5 * time.Second
	listTimeout    = time.Minute
)

type agent struct {
	dir       string
	endpoints []string
	// The saved position. The revision is 0 until the tasks of this cluster have been listed.
	cluster  uint64
	revision int64
	// For each endpoint that was tried since the own cluster last responded, the cluster that it leads to, or 0.
	found map[string]uint64
}

func main() {
	if len(os.Args) != 2 {
		log.Fatal("usage: agent DIR")
	}
	config := configFromEnv()
	a := agent{dir: os.Args[1], endpoints: config.Endpoints, found: map[string]uint64{}}

	// The state is as confidential as the keys.
	must(os.MkdirAll(a.dir+"/tasks", 0o700))
	if saved, err := os.ReadFile(a.dir + "/position"); !errors.Is(err, fs.ErrNotExist) {
		must(err)
		_, err = fmt.Sscan(string(saved), &a.cluster, &a.revision)
		must(err)
	}

	// A client with several endpoints would spread its calls over them, whichever clusters they lead to.
	for {
		for _, endpoint := range a.endpoints {
			config.Endpoints = []string{endpoint}
			log.Printf("%s: %v", endpoint, a.follow(config))
			time.Sleep(200*time.Millisecond + rand.N(800*time.Millisecond))
		}
	}
}

func configFromEnv() clientv3.Config {
	config := clientv3.Config{
		Endpoints:   strings.Split(cmp.Or(os.Getenv("ETCDCTL_ENDPOINTS"), "127.0.0.1:2379"), ","),
		Token:       os.Getenv("ETCDCTL_AUTH_JWT_TOKEN"),
		DialTimeout: connectTimeout,
		// Without keepalive, a member that loses power leaves the watch silent.
		DialKeepAliveTime:    10 * time.Second,
		DialKeepAliveTimeout: 5 * time.Second,
	}
	if config.Token == "" {
		config.Username, config.Password = os.Getenv("ETCDCTL_USER"), os.Getenv("ETCDCTL_PASSWORD")
		if config.Password == "" {
			config.Username, config.Password, _ = strings.Cut(config.Username, ":")
		}
	}

	files := transport.TLSInfo{
		TrustedCAFile: fileFromEnv("ETCDCTL_CACERT", "ca.crt"),
		CertFile:      fileFromEnv("ETCDCTL_CERT", "tls.crt"),
		KeyFile:       fileFromEnv("ETCDCTL_KEY", "tls.key"),
	}
	allowsPlainText, err := strconv.ParseBool(cmp.Or(os.Getenv("ETCDCTL_INSECURE_TRANSPORT"), "true"))
	must(err)
	hasHTTPS := strings.Contains(os.Getenv("ETCDCTL_ENDPOINTS"), "https://")
	if files.TrustedCAFile != "" || !files.Empty() || !allowsPlainText || hasHTTPS {
		config.TLS, err = files.ClientConfig()
		must(err)
	}
	return config
}

func fileFromEnv(variable, file string) string {
	if dir := os.Getenv("ETCDCTL_CERT_DIR"); dir != "" {
		return cmp.Or(os.Getenv(variable), dir+"/"+file)
	}
	return os.Getenv(variable)
}

// follow applies all changes after the saved revision, until the endpoint fails.
func (a *agent) follow(config clientv3.Config) error {
	a.found[config.Endpoints[0]] = 0
	// A new client logs in again. The watch stream of an old one may have a token that has expired.
	client, err := clientv3.New(config)
	if err != nil {
		return err
	}
	defer client.Close()

	// Without WithRequireLeader, a member that is cut off leaves the watch silent.
	ctx := clientv3.WithRequireLeader(context.Background())
	if err := a.checkCluster(ctx, client); err != nil {
		return err
	}
	if a.revision == 0 {
		if err := a.list(ctx, client); err != nil {
			return err
		}
	}
	return a.watch(ctx, client)
}

// checkCluster fails unless the endpoint leads to the saved cluster, or to one that has replaced it at most endpoints.
// etcd's protocol doesn't tell whether that one was restored from the saved cluster, or is unrelated.
func (a *agent) checkCluster(ctx context.Context, client *clientv3.Client) error {
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	// Unlike client.Get, this fails as soon as the connection does, and says why.
	kv := etcdserverpb.NewKVClient(client.ActiveConnection())
	response, err := kv.Range(ctx, &etcdserverpb.RangeRequest{Key: []byte(prefix), CountOnly: true})
	if err != nil {
		return err
	}

	cluster := response.Header.ClusterId
	a.found[client.Endpoints()[0]] = cluster
	switch {
	case a.cluster == 0:
		a.save(cluster, 0)
	case cluster != a.cluster && !a.isReplacedBy(cluster):
		return fmt.Errorf("this is cluster %x, but the tasks are those of cluster %x", cluster, a.cluster)
	case cluster != a.cluster:
		log.Printf("cluster %x has replaced cluster %x: taking its tasks", cluster, a.cluster)
		a.save(cluster, 0)
	case response.Header.Revision < a.revision:
		log.Print("the cluster has gone back in time: listing its tasks again")
		a.save(cluster, 0)
	}
	clear(a.found)
	return nil
}

func (a *agent) isReplacedBy(cluster uint64) bool {
	count := 0
	for _, endpoint := range a.endpoints {
		found, wasTried := a.found[endpoint]
		if !wasTried {
			return false
		}
		if found == cluster {
			count++
		}
	}
	return 2*count > len(a.endpoints)
}

// clientv3 reconnects by itself, and the endpoint may then lead elsewhere, so each response has to be checked.
var errOtherCluster = errors.New("another cluster has responded")

// list starts the store's tasks, and stops all others.
func (a *agent) list(ctx context.Context, client *clientv3.Client) error {
	ctx, cancel := context.WithTimeout(ctx, listTimeout)
	defer cancel()
	response, err := client.Get(ctx, prefix, clientv3.WithPrefix())
	if err != nil {
		return err
	}
	if response.Header.ClusterId != a.cluster {
		return errOtherCluster
	}

	listed := map[string]bool{}
	for _, task := range response.Kvs {
		if name, ok := nameOf(task.Key); ok {
			listed[name] = true
			a.start(name, task.Value)
		}
	}

	running, err := os.ReadDir(a.dir + "/tasks")
	must(err)
	for _, task := range running {
		if !listed[task.Name()] {
			a.stop(task.Name())
		}
	}

	a.save(a.cluster, response.Header.Revision)
	return nil
}

func (a *agent) watch(ctx context.Context, client *clientv3.Client) error {
	// clientv3 would try to reach its only endpoint forever, so end the watch when the connection is lost.
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	go func() {
		client.ActiveConnection().WaitForStateChange(ctx, connectivity.Ready)
		cancel()
	}()

	changes := client.Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithRev(a.revision+1), clientv3.WithProgressNotify())
	for response := range changes {
		if err := response.Err(); err != nil {
			if errors.Is(err, rpctypes.ErrCompacted) {
				// Deletes may have been missed, so only a list helps.
				a.save(a.cluster, 0)
			}
			return err
		}
		if response.Header.ClusterId != a.cluster {
			return errOtherCluster
		}
		a.apply(response)
	}
	return errors.New("the connection is lost")
}

func (a *agent) apply(response clientv3.WatchResponse) {
	revision := a.revision
	for _, event := range response.Events {
		name, ok := nameOf(event.Kv.Key)
		if ok && event.Type == clientv3.EventTypePut {
			a.start(name, event.Kv.Value)
		} else if ok {
			a.stop(name)
		}
		revision = event.Kv.ModRevision
	}

	// The header of any other response can be ahead of its events.
	if response.IsProgressNotify() {
		revision = response.Header.Revision
	}
	a.save(a.cluster, revision)
}

// nameOf returns the name of a task's file, which is encoded so that it can't lead out of the directory.
func nameOf(key []byte) (string, bool) {
	const plain = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789_-."
	var name []byte
	for i, b := range key[len(prefix):] {
		if strings.IndexByte(plain, b) < 0 || (i == 0 && b == '.') {
			name = fmt.Appendf(name, "%%%02X", b)
		} else {
			name = append(name, b)
		}
	}

	if len(name) == 0 || len(name) > 255 {
		log.Printf("skipping %.100q: the name of a file must have 1 to 255 bytes", key)
		return "", false
	}
	return string(name), true
}

func (a *agent) start(name string, value []byte) {
	must(os.WriteFile(a.dir+"/tasks/"+name, value, 0o600))
	fmt.Println("start", name)
}

func (a *agent) stop(name string) {
	must(os.RemoveAll(a.dir + "/tasks/" + name))
	fmt.Println("stop", name)
}

// save replaces the position atomically.
func (a *agent) save(cluster uint64, revision int64) {
	a.cluster, a.revision = cluster, revision
	must(os.WriteFile(a.dir+"/position.new", fmt.Appendln(nil, cluster, revision), 0o600))
	must(os.Rename(a.dir+"/position.new", a.dir+"/position"))
}

func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
