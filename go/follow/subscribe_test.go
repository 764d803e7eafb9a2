package follow

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"strings"
	"testing"
	"testing/synctest"
)

// subscribe returns a function that takes the next changes, as in "a:1>2 b:1>-".
// It returns an error if none come within an hour.
func subscribe(t *testing.T, ctx context.Context, s *script) func() (string, error) {
	next, stop := iter.Pull2(s.Subscribe(ctx))
	t.Cleanup(stop)

	valueIn := func(keys Snapshot[int], key string) any {
		if number, ok := keys.Get(key); ok {
			return number
		}
		return "-"
	}
	return func() (string, error) {
		changes, err, _ := next()
		var texts []string
		for _, key := range changes.Keys {
			texts = append(texts, fmt.Sprintf("%s:%v>%v", key, valueIn(changes.Before, key), valueIn(changes.After, key)))
		}
		return strings.Join(texts, " "), err
	}
}

func TestSubscriberGetsTheNetChanges(t *testing.T) {
	// The subscriber has a=1 and b=1, and takes nothing during the steps.
	for name, test := range map[string]struct{ steps, want string }{
		"several revisions":      {"c=1 synced a=2 synced a=3 -b synced", "a:1>3 b:1>- c:->1"},
		"half of a revision":     {"a=2 synced b=2", "a:1>2"},
		"same value, put again":  {"a=1@9 synced", "a:1>1"},
		"list with changes":      {"interrupted reset b=1 c=1 synced", "a:1>- c:->1"},
		"list without changes":   {"interrupted reset a=1 b=1 synced", ""},
		"key that came and went": {"c=1 synced -c synced", ""},
		"invalid values":         {"a=x c=x synced", ""},
		"invalid key is deleted": {"a=x c=x synced -a -c synced", "a:1>-"},
		"only the revision":      {"synced", ""},
	} {
		run(t, name, func(t *testing.T) {
			s := newScript(t)
			s.play("reset a=1 b=1 synced")
			take := subscribe(t, testContext(t), s)
			if got, err := take(); got != "a:->1 b:->1" {
				t.Fatalf("at first, got %q and %v", got, err)
			}

			s.play(test.steps)
			if got, err := take(); got != test.want || errors.Is(err, context.DeadlineExceeded) != (test.want == "") {
				t.Errorf("got %q and %v", got, err)
			}
		})
	}
}

func TestSubscriberWaitsForTheFirstListAndThenForChanges(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScript(t)
		var got []string
		go func() {
			for changes, err := range s.Subscribe(t.Context()) {
				got = append(got, fmt.Sprint(changes.Before.Revision(), changes.After.Revision(), changes.Keys, err))
			}
		}()

		synctest.Wait()
		s.play("interrupted reset synced a=1 synced interrupted reset a=1 synced b=1 synced end")
		if got := strings.Join(got, ", "); got != "0 1 [] <nil>, 1 2 [a] <nil>, 2 4 [b] <nil>, 0 0 [] "+errScript.Error() {
			t.Errorf("got %s", got)
		}
	})
}

func TestSubscriberGetsTheLastChangesOfACopyThatHasEnded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScript(t)
		s.play("reset a=1 synced end")
		take := subscribe(t, testContext(t), s)
		if got, err := take(); got != "a:->1" {
			t.Errorf("got %q and %v", got, err)
		}
		if _, err := take(); err != errScript {
			t.Errorf("got %v", err)
		}
	})
}

func TestSubscriberEndsWithItsContextAlthoughChangesWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScript(t)
		s.play("reset a=1 synced")
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		if got, err := subscribe(t, ctx, s)(); !errors.Is(err, context.Canceled) {
			t.Errorf("got %q and %v", got, err)
		}
	})
}
