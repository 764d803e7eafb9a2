// A service that reads feature flags from memory. It belongs to the guide
// docs/guides/configuration.md, and reads stentorctl's variables.
//
//	go run ./flags 127.0.0.1:8081
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"net/http"
	"os"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"stentor.example/go/follow"
	"stentor.example/go/fromenv"
)

const checkout = "/shop/flags/checkout"

func main() {
	if len(os.Args) != 2 {
		log.Fatal("usage: flags ADDRESS")
	}
	client, err := fromenv.NewClient()
	if err != nil {
		log.Fatal(err)
	}

	updates := follow.Prefix(context.Background(), client, "/shop/flags/")
	flags := follow.NewCopyOf(updates, parseFlag)

	http.HandleFunc("/", func(w http.ResponseWriter, _ *http.Request) {
		switch isNew, exists := flags.Get(checkout); {
		case !exists:
			http.Error(w, "no flags yet", http.StatusServiceUnavailable)
		case isNew:
			fmt.Fprintln(w, "new checkout")
		default:
			fmt.Fprintln(w, "old checkout")
		}
	})
	http.HandleFunc("/ready", func(w http.ResponseWriter, _ *http.Request) {
		// A process that starts after a typo has no good value.
		if _, exists := flags.Get(checkout); exists && flags.Status().Ready(5*time.Minute) {
			fmt.Fprintln(w, "ready")
		} else {
			http.Error(w, "no current flags", http.StatusServiceUnavailable)
		}
	})
	log.Fatal(http.ListenAndServe(os.Args[1], nil))
}

// parseFlag fails for a typo, so that the flag keeps its last good value.
func parseFlag(pair *mvccpb.KeyValue) (bool, error) {
	value := string(pair.Value)
	if value != "true" && value != "false" {
		return false, errors.New("expected true or false")
	}
	return value == "true", nil
}
