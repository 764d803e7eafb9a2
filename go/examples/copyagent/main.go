// Plays the scenes of crates/testing/e2e/tests/agents with a copy: keeps a file
// equal to the keys that the copy reports as changed.
package main

import (
	"context"
	"encoding/base64"
	"log"
	"maps"
	"os"
	"slices"
	"strings"

	"stentor.example/go/follow"
	"stentor.example/go/fromenv"
)

const prefix = "/task/17/"

func main() {
	if len(os.Args) != 2 {
		log.Fatal("usage: copyagent FILE")
	}
	client, err := fromenv.NewClient()
	must(err)

	ctx, file, encode := context.Background(), os.Args[1], base64.StdEncoding.EncodeToString
	lines := map[string]string{}
	for changes, err := range follow.NewCopy(follow.Prefix(ctx, client, prefix)).Subscribe(ctx) {
		must(err)
		for _, key := range changes.Keys {
			if pair, exists := changes.After.Get(key); exists {
				lines[key] = encode(pair.Key[len(prefix):]) + " " + encode(pair.Value) + "\n"
			} else {
				delete(lines, key)
			}
		}

		text := strings.Join(slices.Collect(maps.Values(lines)), "")
		must(os.WriteFile(file+".new", []byte(text), 0o600))
		must(os.Rename(file+".new", file))
	}
}

func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
