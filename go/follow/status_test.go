package follow

import (
	"testing"
	"time"
)

func TestReadiness(t *testing.T) {
	const grace = time.Minute
	for name, test := range map[string]struct {
		steps   string
		later   time.Duration
		isReady bool
	}{
		"new":                {"", 0, false},
		"still listing":      {"reset a=1", 0, false},
		"in step":            {"reset synced", time.Hour, true},
		"within the grace":   {"reset synced interrupted", grace, true},
		"after the grace":    {"reset synced interrupted", grace + 1, false},
		"listing once more":  {"reset synced interrupted reset", grace, true},
		"in step once more":  {"reset synced interrupted synced", time.Hour, true},
		"ended a moment ago": {"reset synced end", 0, false},
	} {
		run(t, name, func(t *testing.T) {
			s := newScript(t)
			s.play(test.steps)
			time.Sleep(test.later)
			if status := s.Status(); status.Ready(grace) != test.isReady {
				t.Errorf("Ready is %t for %+v", !test.isReady, status)
			}
		})
	}
}
