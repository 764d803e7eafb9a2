package follow

import (
	"strings"
	"testing"
	"testing/synctest"

	clientv3 "go.etcd.io/etcd/client/v3"
	wrappers "go.etcd.io/etcd/client/v3/namespace"
)

func TestRangesStayWithinTheirNamespace(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		client, _ := connect(t, newCluster(1, stentor, "a=0 app/=0 app/a=1 app/app/b=2 app/c=3 app0=0"))
		ctx, app := testContext(t), Namespace("app/")
		pull(t, Key(ctx, client, "a", app)).expect("reset", "a=1", "synced 2")
		pull(t, Prefix(ctx, client, "a", app)).expect("reset", "a=1", "app/b=2", "synced 2")
		pull(t, Prefix(ctx, client, "", app)).expect("reset", "a=1", "app/b=2", "c=3", "synced 2")
		pull(t, Range(ctx, client, "ap", "c", app)).expect("reset", "app/b=2", "synced 2")
		pull(t, Range(ctx, client, "b", "", app)).expect("reset", "c=3", "synced 2")
		pull(t, Range(ctx, client, "app/c", "", Namespace(""))).expect("reset", "app/c=3", "app0=0", "synced 2")
		pull(t, Key(ctx, client, "", app)).expectEnd(ErrEmptyRange)
	})
}

func TestPositionHasTheKeysOfTheStore(t *testing.T) {
	onEachServer(t, func(t *testing.T, version string) {
		c := newCluster(1, version, "app/k1=1")
		client, _ := connect(t, c)
		ctx := testContext(t)
		l := pull(t, Prefix(ctx, client, "k", Namespace("app/")))
		l.expect("reset", "k1=1", "synced 2")
		c.write("-app/k1 app/k2=1 k3=1")
		l.expect("-k1", "k2=1", "synced 3")

		saved := Resume(l.position)
		c.write("app/k2=2")
		pull(t, Prefix(ctx, client, "k", saved, Namespace("app/"))).expect("k2=2", "synced 4")
		pull(t, Prefix(ctx, client, "app/k", saved)).expect("app/k2=2", "synced 4")
		pull(t, Prefix(ctx, client, "k", saved, Namespace("other/"))).expectEnd(ErrInvalidPosition)
	})
}

func TestWrappedClientNeedsANamespace(t *testing.T) {
	for name, wrap := range map[string]func(*clientv3.Client){
		"KV":      func(c *clientv3.Client) { c.KV = wrappers.NewKV(c.KV, "app/") },
		"Watcher": func(c *clientv3.Client) { c.Watcher = wrappers.NewWatcher(c.Watcher, "app/") },
	} {
		run(t, name, func(t *testing.T) {
			client, _ := connect(t, newCluster(1, stentor, "app/k=1 k=2"))
			wrap(client)
			ctx := testContext(t)
			if err := pull(t, Key(ctx, client, "k")).expectEnd(ErrWrappedClient); !strings.Contains(err.Error(), "follow.Namespace") {
				t.Errorf("the error doesn't name the option: %v", err)
			}
			pull(t, Key(ctx, client, "k", Namespace("app/"))).expect("reset", "k=1", "synced 2")
			pull(t, Key(ctx, client, "k", Namespace(""))).expect("reset", "k=2", "synced 2")
		})
	}
}

func TestClientWithoutAConnectionIsRefused(t *testing.T) {
	pull(t, Key(t.Context(), clientv3.NewCtxClient(t.Context()), "k", Namespace(""))).expectEnd(ErrWrappedClient)
}
