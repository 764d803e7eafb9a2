package follow

import (
	"errors"
	"math"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

var tasks = keyRange{"/task/17/", "/task/170"}

// stentorctl has saved these positions, after a put and after a delete.
const (
	savedPut    = "4.353a7127149e1fa6.353a7127149e1fa6.3c8516a2706c8968.L3Rhc2svMTcvbG9ncw.4.25abb96dbad7515f.b4f5fcec7f182886"
	savedDelete = "5.353a7127149e1fa6.353a7127149e1fa6.3c8516a2706c8968.L3Rhc2svMTcvbG9ncw.5.deleted.5bf6c74001b85cd7"
)

func TestPositionsAreThoseOfTheOtherClients(t *testing.T) {
	for _, text := range []string{savedPut, savedDelete} {
		p, err := parsePosition(text+"\n", tasks)
		if err != nil || p.text() != text {
			t.Errorf("%s has become %s, with the error %v", text, p.text(), err)
		}
	}

	p, _ := parsePosition(savedPut, tasks)
	kv := &mvccpb.KeyValue{Key: []byte("/task/17/logs"), Value: []byte("rotate"), CreateRevision: 2, ModRevision: 4, Version: 3}
	if !p.last.isPutOf(kv) {
		t.Error("the digest of a pair differs")
	}
}

func TestDamagedPositionsAreRefused(t *testing.T) {
	for i := 1; i < len(savedPut); i++ {
		changed := []byte(savedPut)
		changed[i] ^= 1
		for _, text := range []string{savedPut[:i], string(changed)} {
			if _, err := parsePosition(text, tasks); !errors.Is(err, errDamaged) {
				t.Errorf("%s has the error %v", text, err)
			}
		}
	}
}

func TestFormsOfPositions(t *testing.T) {
	for fields, want := range map[string]struct {
		revision int64
		err      error
	}{
		"7.ab.12.0":                         {7, nil},
		"0.ab.12.0.reset":                   {0, nil},
		"7.ab.12.0.listed0-L2I":             {0, nil},
		"7.ab.12.0.listed1-L2I.L2E.5.ef":    {0, nil},
		"7.ab.12.0.L3Rhc2svMTcvYQ.5.absent": {7, nil},
		"7.ab.12.0.L3Rhc2svMTcvYQ.05.ef":    {7, nil},
		"7~1f.ab.12.0":                      {7, nil},
		"7~0.ab.12.0":                       {7, nil},
		"7~1f.ab.12.0.listed0-L2I":          {0, nil},
		"7~.ab.12.0":                        {0, errNewerFormat},
		"~1f.ab.12.0":                       {0, errNewerFormat},
		"7~1f~2.ab.12.0":                    {0, errNewerFormat},
		"7~10000000000000000.ab.12.0":       {0, errNewerFormat},
		"7.ab.12.cd":                        {0, errOtherRange},
		"7.ab.12.0.L2E.5.deleted":           {0, errOtherRange},
		"7.ab.12":                           {0, errNewerFormat},
		"7.ab.12.0.new":                     {0, errNewerFormat},
		"7.ab.12.0.L3Rhc2svMTcvYQ.5.new":    {0, errNewerFormat},
	} {
		p, err := parsePosition(fields+"."+checksum(fields), tasks)
		if p.revision != want.revision || !errors.Is(err, want.err) {
			t.Errorf("%s has the revision %d and the error %v", fields, p.revision, err)
		}
	}
}

func TestPositionHasItsEpochAfterItsRevision(t *testing.T) {
	rest := ".ab.12.3c8516a2706c8968.L3Rhc2svMTcvYQ.05.ef"
	for first, epoch := range map[string]uint64{"7": 0, "7~1f": 0x1f, "7~ffffffffffffffff": math.MaxUint64} {
		text := first + rest + "." + checksum(first+rest)
		p, err := parsePosition(text, tasks)
		if err != nil || p.revision != 7 || p.epoch != epoch || p.text() != text {
			t.Errorf("%s has become %s, with the epoch %x and the error %v", text, p.text(), p.epoch, err)
		}
	}
}

func TestPositionLeavesOutALongKey(t *testing.T) {
	p := position{revision: 7, keys: tasks}
	p.record(put, &mvccpb.KeyValue{Key: []byte(tasks.start + strings.Repeat("k", maxKeyBytes)), ModRevision: 7})
	if text := p.text(); len(text) > 100 {
		t.Errorf("the position has %d bytes", len(text))
	}
}
