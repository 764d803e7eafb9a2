// An agent that keeps a file in DIR/tasks for each key below /task/17/. It reads stentorctl's variables.
//
//	ETCDCTL_ENDPOINTS=127.0.0.1:2379 go run ./agent DIR
package main

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log"
	"os"
	"strings"

	"stentor.example/follow"
)

const prefix = "/task/17/"

func main() {
	if len(os.Args) != 2 {
		log.Fatal("usage: agent DIR")
	}
	config, err := follow.ConfigFromEnv()
	must(err)
	client, err := follow.New(config)
	must(err)

	// The state is as confidential as the keys.
	dir := os.Args[1]
	must(os.MkdirAll(dir+"/tasks", 0o700))
	saved, err := os.ReadFile(dir + "/position")
	if !errors.Is(err, fs.ErrNotExist) {
		must(err)
	}

	// During a reset, the running tasks that haven't been listed yet. Those that remain at Synced were withdrawn.
	var stale map[string]bool
	for update := range client.Follow(context.Background(), follow.Prefix(prefix), follow.Position(saved)) {
		switch update.Kind {
		case follow.Reset:
			save(dir, update.Position)
			stale = running(dir)
		case follow.Put:
			if name, ok := nameOf(update.Key); ok {
				start(dir, name, update.Value)
				delete(stale, name)
			}
		case follow.Delete:
			if name, ok := nameOf(update.Key); ok {
				stop(dir, name)
				delete(stale, name)
			}
		case follow.Gap:
			log.Printf("only the net changes after revision %d follow", update.Revision)
		case follow.Checkpoint:
			save(dir, update.Position)
		case follow.Synced:
			for name := range stale {
				stop(dir, name)
			}
			clear(stale)
			save(dir, update.Position)
		}
	}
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

func running(dir string) map[string]bool {
	files, err := os.ReadDir(dir + "/tasks")
	must(err)

	names := map[string]bool{}
	for _, file := range files {
		names[file.Name()] = true
	}
	return names
}

func start(dir, name string, value []byte) {
	must(os.WriteFile(dir+"/tasks/"+name, value, 0o600))
	fmt.Println("start", name)
}

func stop(dir, name string) {
	must(os.RemoveAll(dir + "/tasks/" + name))
	fmt.Println("stop", name)
}

// save replaces the position atomically.
func save(dir string, position follow.Position) {
	must(os.WriteFile(dir+"/position.new", []byte(position), 0o600))
	must(os.Rename(dir+"/position.new", dir+"/position"))
}

func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
