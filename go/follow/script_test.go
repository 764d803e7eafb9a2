package follow

import (
	"errors"
	"fmt"
	"iter"
	"log/slog"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

var errScript = errors.New("the script has ended")

// A script gives a copy of numbers the updates that a test makes up.
type script struct {
	*CopyOf[int]
	updates  chan Update
	revision int64
	decodes  int
	log      strings.Builder
}

func newScript(t *testing.T) *script {
	s := &script{updates: make(chan Update)}
	t.Cleanup(func() { s.play("end") })

	updates := func(yield func(Update, error) bool) {
		for update := range s.updates {
			if update == nil {
				break
			}
			yield(update, nil)
		}
		yield(nil, errScript)
	}
	s.CopyOf = NewCopyOf(updates, func(pair *mvccpb.KeyValue) (int, error) {
		s.decodes++
		if string(pair.Value) == "panic" {
			panic("no such number")
		}
		return strconv.Atoi(string(pair.Value))
	})
	return s
}

// play applies steps such as "reset a=1 -b synced". Each "synced" has the next
// revision. A pair's revision is 0, unless it is given as in "a=1@7".
func (s *script) play(steps string) {
	for step := range strings.FieldsSeq(steps) {
		if s.Status().Ended {
			return
		}
		s.updates <- s.parse(step)
		synctest.Wait()
	}
}

func (s *script) parse(step string) Update {
	switch step {
	case "end":
		return nil
	case "reset":
		return Reset{}
	case "interrupted":
		return Interrupted{Since: time.Now(), Cause: errBroken}
	case "synced":
		s.revision++
		return Synced{Revision: s.revision, logger: slog.New(slog.NewTextHandler(&s.log, nil))}
	}

	key, value, isPut := strings.Cut(step, "=")
	if !isPut {
		return Delete{&mvccpb.KeyValue{Key: []byte(key[1:])}}
	}
	value, at, _ := strings.Cut(value, "@")
	revision, _ := strconv.ParseInt(at, 10, 64)
	return Put{&mvccpb.KeyValue{Key: []byte(key), Value: []byte(value), ModRevision: revision}}
}

func textOf(numbers iter.Seq2[string, int]) string {
	var pairs []string
	for key, number := range numbers {
		pairs = append(pairs, fmt.Sprint(key, "=", number))
	}
	return strings.Join(pairs, " ")
}
