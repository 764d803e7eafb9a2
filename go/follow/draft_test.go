package follow

import (
	"errors"
	"fmt"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
)

func TestKeyKeepsItsLastGoodValue(t *testing.T) {
	// Each test begins with a=1.
	for name, test := range map[string]struct{ steps, good, invalid string }{
		"error":                      {"a=x synced", "a=1", "a=x"},
		"panic":                      {"a=panic synced", "a=1", "a=panic"},
		"two errors":                 {"a=x synced a=y synced", "a=1", "a=y"},
		"good and bad in one batch":  {"a=2 a=x synced", "a=2", "a=x"},
		"corrected":                  {"a=x synced a=2 synced", "a=2", ""},
		"deleted":                    {"a=x synced -a synced", "", ""},
		"never good":                 {"c=x b=y synced", "a=1", "b=y c=x"},
		"deleted, and then bad":      {"-a a=x synced", "", "a=x"},
		"bad in a list":              {"reset a=x synced", "a=1", "a=x"},
		"still bad in a list":        {"a=x synced reset a=x synced", "a=1", "a=x"},
		"bad in a repeated list":     {"reset b=1 reset a=x synced", "a=1", "a=x"},
		"missing from a list":        {"a=x b=y synced reset synced", "", ""},
		"rolled back":                {"a=x synced reset a=1 synced", "a=1", ""},
		"other value, same revision": {"reset a=2 synced", "a=2", ""},
		"bad after a list":           {"reset a=2 synced a=x synced", "a=2", "a=x"},
	} {
		run(t, name, func(t *testing.T) {
			s := newScript(t)
			s.play("reset a=1 synced " + test.steps)

			var invalid []string
			for _, err := range s.Invalid() {
				invalid = append(invalid, fmt.Sprintf("%s=%s", err.Pair.Key, err.Pair.Value))
			}
			if good := textOf(s.All()); good != test.good || strings.Join(invalid, " ") != test.invalid {
				t.Errorf("got %q and the invalid pairs %q", good, invalid)
			}
			if !s.Status().Ready(0) {
				t.Errorf("the status is %+v", s.Status())
			}
		})
	}
}

func TestPairIsDecodedAndReportedOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScript(t)
		s.play("reset a=1 synced")
		changed := s.Changed()
		s.play("b=x@7 synced")
		if !isClosed(changed) || !errors.Is(s.Invalid()[0], strconv.ErrSyntax) {
			t.Errorf("got %v, and the announcement is %t", s.Invalid(), isClosed(changed))
		}

		s.play("reset a=1 b=x@7 synced -b synced")
		if log := s.log.String(); s.decodes != 2 || strings.Count(log, "\n") != 1 || !strings.Contains(log, `\"b\" of revision 7`) {
			t.Errorf("got %d calls and the log %q", s.decodes, log)
		}
	})
}
