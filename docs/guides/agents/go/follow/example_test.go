package follow_test

import (
	"context"
	"fmt"
	"log"

	"stentor.example/follow"
)

// This program keeps its keys in memory, so it has no position to save. The directory agent has one that survives
// its own crashes.
func ExampleClient_Follow() {
	config, err := follow.ConfigFromEnv()
	if err != nil {
		log.Fatal(err)
	}
	client, err := follow.New(config)
	if err != nil {
		log.Fatal(err)
	}

	settings := map[string][]byte{}
	for update := range client.Follow(context.Background(), follow.Prefix("/settings/"), "") {
		switch update.Kind {
		case follow.Reset:
			clear(settings)
		case follow.Put:
			settings[string(update.Key)] = update.Value
		case follow.Delete:
			delete(settings, string(update.Key))
		case follow.Synced:
			fmt.Println(len(settings), "settings at revision", update.Revision)
		}
	}
}
