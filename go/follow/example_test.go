package follow_test

import (
	"context"
	"fmt"
	"log"
	"net/http"
	"strconv"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"

	"stentor.example/go/follow"
)

// A loop or a copy recovers only as fast as its client. With clientv3's defaults,
// that can take a minute or two, so use settings like these.
func Example_connect() {
	reconnect := backoff.DefaultConfig
	reconnect.MaxDelay = 2 * time.Second
	client, err := clientv3.New(clientv3.Config{
		Endpoints: []string{"10.0.0.1:2379", "10.0.0.2:2379", "10.0.0.3:2379"},
		// Leave a member that has fallen silent. gRPC allows no less than 10 s.
		DialKeepAliveTime:    10 * time.Second,
		DialKeepAliveTimeout: 3 * time.Second,
		// Connect again soon after an outage, however long it was.
		DialOptions: []grpc.DialOption{
			grpc.WithConnectParams(grpc.ConnectParams{Backoff: reconnect, MinConnectTimeout: 5 * time.Second}),
		},
	})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()

	services := follow.NewCopy(follow.Prefix(context.Background(), client, "/services/"))
	if err := services.Wait(context.Background()); err != nil {
		log.Fatal(err)
	}
	fmt.Println(services.Snapshot().Len(), "services")
}

// This program prints the tasks that exist, and then each change.
func ExamplePrefix() {
	client, err := clientv3.NewFromURL("127.0.0.1:2379")
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()

	for update, err := range follow.Prefix(context.Background(), client, "/task/") {
		if err != nil {
			log.Fatal(err)
		}
		switch update := update.(type) {
		case follow.Reset:
			fmt.Println("all tasks follow, and any other task is gone")
		case follow.Put:
			fmt.Printf("start %s: %s\n", update.Key, update.Value)
		case follow.Delete:
			fmt.Printf("stop %s\n", update.Key)
		case follow.Synced:
			fmt.Println("up to date at revision", update.Revision)
		}
	}
}

// This program serves the addresses below /services/ from memory, and counts as
// ready until they have been out of date for a minute.
func ExampleCopy() {
	client, err := clientv3.NewFromURL("127.0.0.1:2379")
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()

	ctx := context.Background()
	services := follow.NewCopy(follow.Prefix(ctx, client, "/services/"))
	if err := services.Wait(ctx); err != nil {
		log.Fatal(err)
	}

	http.HandleFunc("/services/", func(w http.ResponseWriter, r *http.Request) {
		if service, ok := services.Get(r.URL.Path); ok {
			w.Write(service.Value)
		} else {
			http.NotFound(w, r)
		}
	})
	http.HandleFunc("/ready", func(w http.ResponseWriter, r *http.Request) {
		if status := services.Status(); !status.Ready(time.Minute) {
			http.Error(w, fmt.Sprint(status.Err), http.StatusServiceUnavailable)
		}
	})
	log.Fatal(http.ListenAndServe("127.0.0.1:8080", nil))
}

// This program prints each limit, and then each one that changes. A limit that isn't
// a number keeps its last good value.
func ExampleCopyOf_Subscribe() {
	client, err := clientv3.NewFromURL("127.0.0.1:2379")
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()

	ctx := context.Background()
	limits := follow.NewCopyOf(follow.Prefix(ctx, client, "/limits/"), func(pair *mvccpb.KeyValue) (int, error) {
		return strconv.Atoi(string(pair.Value))
	})
	for changes, err := range limits.Subscribe(ctx) {
		if err != nil {
			log.Fatal(err)
		}
		for _, key := range changes.Keys {
			if limit, ok := changes.After.Get(key); ok {
				fmt.Println(key, "is", limit)
			} else {
				fmt.Println(key, "is gone")
			}
		}
	}
}

// This program reads its own write from a copy.
func ExampleCopyOf_WaitFor() {
	client, err := clientv3.NewFromURL("127.0.0.1:2379")
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()

	ctx := context.Background()
	services := follow.NewCopy(follow.Prefix(ctx, client, "/services/"))
	written, err := client.Put(ctx, "/services/web", "10.0.0.7:80")
	if err != nil {
		log.Fatal(err)
	}
	if err := services.WaitFor(ctx, written.Header.Revision); err != nil {
		log.Fatal(err)
	}
	for key, service := range services.All() {
		fmt.Printf("%s is at %s\n", key, service.Value)
	}
}

// A test of your program can make up the updates, and needs no server.
func ExampleNewCopy_inATest() {
	done := make(chan struct{})
	defer close(done)
	updates := func(yield func(follow.Update, error) bool) {
		web := &mvccpb.KeyValue{Key: []byte("/services/web"), Value: []byte("10.0.0.7:80")}
		if yield(follow.Reset{}, nil) && yield(follow.Put{KeyValue: web}, nil) && yield(follow.Synced{Revision: 2}, nil) {
			<-done
		}
	}

	services := follow.NewCopy(updates)
	if err := services.Wait(context.Background()); err != nil {
		log.Fatal(err)
	}
	for key, service := range services.All() {
		fmt.Printf("%s is at %s\n", key, service.Value)
	}
	// Output: /services/web is at 10.0.0.7:80
}
