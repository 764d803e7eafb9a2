package follow

import (
	"testing"
	"testing/synctest"
)

func TestSnapshotKeepsItsRevision(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScript(t)
		s.play("reset b=3 a=1 ab=2 \xff=4 bad=x synced")
		keys := s.Snapshot()
		s.play("-a ab=5 c=6 synced")

		for _, test := range []struct{ got, want string }{
			{textOf(keys.All()), "a=1 ab=2 b=3 \xff=4"},
			{textOf(keys.Prefix("")), "a=1 ab=2 b=3 \xff=4"},
			{textOf(keys.Prefix("a")), "a=1 ab=2"},
			{textOf(keys.Prefix("\xff")), "\xff=4"},
			{textOf(keys.Range("aa", "b")), "ab=2"},
			{textOf(keys.Range("b", "")), "b=3 \xff=4"},
			{textOf(keys.Range("b", "a")), ""},
		} {
			if test.got != test.want {
				t.Errorf("got %q, want %q", test.got, test.want)
			}
		}
		if a, ok := keys.Get("a"); a != 1 || !ok || keys.Len() != 4 || keys.Revision() != 1 {
			t.Errorf("got a=%d among %d keys of revision %d", a, keys.Len(), keys.Revision())
		}
		if _, ok := keys.Get("bad"); ok {
			t.Error("a key without a good value is there")
		}
	})
}

func TestLoopOverACopySeesOneRevisionAndDelaysNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScript(t)
		all := s.All()
		s.play("reset a=1 b=2 synced")

		sum := 0
		for _, number := range all {
			s.play("b=10 c=100 synced")
			sum += number
		}
		if now := textOf(all); sum != 3 || now != "a=1 b=10 c=100" {
			t.Errorf("the loop has the sum %d, and the copy has %q", sum, now)
		}
	})
}
