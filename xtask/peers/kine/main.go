// kine at the version in go.mod, for the benchmark and for the test of moving from it.
package main

import (
	"log"
	"os"
	"runtime/debug"

	"github.com/k3s-io/kine/pkg/app"
	"github.com/k3s-io/kine/pkg/version"
)

func main() {
	// kine's own build sets its version with a flag of the linker.
	if build, ok := debug.ReadBuildInfo(); ok {
		for _, module := range build.Deps {
			if module.Path == "github.com/k3s-io/kine" {
				version.Version = module.Version
			}
		}
	}
	if err := app.New().Run(os.Args); err != nil {
		log.Fatal(err)
	}
}
