// An agent that keeps a file in DIR/tasks for each key below /task/17/. It also works with etcd.
//
//	go run . http://127.0.0.1:2379 DIR
package main

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log"
	"os"
	"regexp"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const prefix = "/task/17/"

// Other names could lead out of the directory.
var validName = regexp.MustCompile(`^[\w-]{1,255}$`)

func main() {
	if len(os.Args) != 3 {
		log.Fatal("usage: agent ENDPOINTS DIR")
	}
	must(os.MkdirAll(os.Args[2]+"/tasks", 0o755))
	must(os.Chdir(os.Args[2]))

	client, err := clientv3.New(clientv3.Config{
		Endpoints: strings.Split(os.Args[1], ","),
		// Without keepalive, a member that loses power leaves the watch silent.
		DialKeepAliveTime:    10 * time.Second,
		DialKeepAliveTimeout: 5 * time.Second,
	})
	must(err)

	for {
		err := follow(client)
		if errors.Is(err, rpctypes.ErrCompacted) {
			// Deletes may have been missed, so only a list helps. A restore ends here too.
			must(os.RemoveAll("position"))
		}
		log.Print("trying again: ", err)
		time.Sleep(time.Second)
	}
}

// follow applies all changes after the saved revision, until the watch fails.
func follow(client *clientv3.Client) error {
	// Without WithRequireLeader, a member that is cut off leaves the watch silent.
	ctx, cancel := context.WithCancel(clientv3.WithRequireLeader(context.Background()))
	defer cancel()

	var revision int64
	if saved, err := os.ReadFile("position"); !errors.Is(err, fs.ErrNotExist) {
		must(err)
		_, err = fmt.Sscan(string(saved), &revision)
		must(err)
	} else if revision, err = list(ctx, client); err != nil {
		return err
	}

	changes := client.Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithRev(revision+1), clientv3.WithProgressNotify())
	for response := range changes {
		if err := response.Err(); err != nil {
			return err
		}
		for _, event := range response.Events {
			if event.Type == clientv3.EventTypePut {
				start(nameOf(event.Kv.Key), event.Kv.Value)
			} else {
				stop(nameOf(event.Kv.Key))
			}
			revision = event.Kv.ModRevision
		}
		// The header of any other response can be ahead of its events.
		if response.IsProgressNotify() {
			revision = response.Header.Revision
		}
		save(revision)
	}
	return errors.New("the watch has ended")
}

// list starts the store's tasks, stops all others, and returns the store's revision.
func list(ctx context.Context, client *clientv3.Client) (int64, error) {
	response, err := client.Get(ctx, prefix, clientv3.WithPrefix())
	if err != nil {
		return 0, err
	}

	listed := map[string]bool{}
	for _, task := range response.Kvs {
		listed[nameOf(task.Key)] = true
		start(nameOf(task.Key), task.Value)
	}

	running, err := os.ReadDir("tasks")
	must(err)
	for _, task := range running {
		if !listed[task.Name()] {
			stop(task.Name())
		}
	}

	save(response.Header.Revision)
	return response.Header.Revision, nil
}

func nameOf(key []byte) string {
	return string(key[len(prefix):])
}

func start(name string, value []byte) {
	if validName.MatchString(name) {
		must(os.WriteFile("tasks/"+name, value, 0o644))
		fmt.Println("start", name)
	}
}

func stop(name string) {
	if validName.MatchString(name) {
		must(os.RemoveAll("tasks/" + name))
		fmt.Println("stop", name)
	}
}

func save(revision int64) {
	must(os.WriteFile("position.new", fmt.Appendln(nil, revision), 0o644))
	must(os.Rename("position.new", "position"))
}

func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
