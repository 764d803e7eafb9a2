package follow

import (
	"bytes"
	"encoding/base64"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/fnv"
	"strconv"
	"strings"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

// maxKeyBytes limits the key in the text of a position, which has to fit into an
// HTTP header.
const maxKeyBytes = 1024

// A position says how far a program has come. Its text is that of Stentor's
// other clients:
//
//	REVISION[~EPOCH].CLUSTER.ORIGIN.RANGE[.reset][.KEY.REVISION.EFFECT].CHECKSUM
type position struct {
	// revision is the revision up to which no change is missing. It is 0 until
	// the keys have been listed.
	revision int64
	// epoch is the id of the epoch of the revision, or of a later one of the same
	// history. It is 0 if that is unknown, as on etcd.
	epoch uint64
	// cluster is 0 until a cluster has responded.
	cluster uint64
	// origin is only kept for the other clients, which follow restores.
	origin uint64
	keys   keyRange
	last   change
}

// A change is the newest change that the program has received. A store that
// doesn't have it has gone back in time.
type change struct {
	key []byte
	// For the newest pair of a list, revision is that of the list: other keys may
	// have been deleted in between.
	revision int64
	effect   effect
	// isQuietSince is true if nothing in the range has changed after the revision,
	// up to the position. Otherwise the range has no newer pair, but keys may have
	// been deleted. In the text, it is a leading zero of the revision, which
	// versions that don't know it accept and ignore.
	isQuietSince bool
	// A put has its contents, or else their digest if it was parsed. Hashing each
	// value that passes would cost more than receiving it.
	contents contents
	digest   uint64
}

type effect int

const (
	unknown effect = iota
	put
	// deleted means that the key is missing, and existed at the revision before.
	deleted
	// absent means that the key is missing. It may have come and gone within one
	// revision, which no read shows.
	absent
)

// The contents of a pair are all of it but its key.
type contents struct {
	created, modified, version, lease int64
	value                             []byte
}

func contentsOf(kv *mvccpb.KeyValue) contents {
	return contents{kv.CreateRevision, kv.ModRevision, kv.Version, kv.Lease, kv.Value}
}

func (c contents) digest() uint64 {
	return digest(c.value, c.created, c.modified, c.version, c.lease)
}

func (c change) putDigest() uint64 {
	if c.contents.modified == 0 {
		return c.digest
	}
	return c.contents.digest()
}

// isPutOf reports whether the change has put exactly this pair.
func (c change) isPutOf(kv *mvccpb.KeyValue) bool {
	return c.effect == put && c.putDigest() == contentsOf(kv).digest()
}

// record remembers a change if it is the newest. Lists and gaps aren't in the
// order of revisions.
func (p *position) record(effect effect, kv *mvccpb.KeyValue) {
	switch {
	case kv.ModRevision < p.last.revision:
	case kv.ModRevision == p.last.revision && effect == deleted:
		// Only the first change of a revision proves that its key existed before,
		// so keep the earlier change unless this one undoes it.
		if bytes.Equal(kv.Key, p.last.key) {
			p.last.effect = absent
		}
	default:
		p.last = change{key: kv.Key, revision: kv.ModRevision, effect: effect, isQuietSince: true, contents: contentsOf(kv)}
	}
}

// finishList records that the pairs so far are all that the range has at a revision.
func (p *position) finishList(revision int64, epoch uint64) {
	p.revision, p.epoch = revision, epoch
	if p.last.effect == unknown {
		// The range is empty, so any pair that it has at the position belongs to
		// another history.
		p.last = change{key: []byte(p.keys.start), effect: absent}
	} else {
		p.last.revision = revision
	}
}

// seen returns the newest revision that the program knows of. During a gap, the
// last change is newer than the position.
func (p *position) seen() int64 {
	return max(p.revision, p.last.revision)
}

func (p *position) text() string {
	if p == nil {
		return "" // The update was made by a test of the program.
	}

	text := strconv.FormatInt(p.revision, 10)
	if p.epoch != 0 {
		text += fmt.Sprintf("~%x", p.epoch)
	}
	text += fmt.Sprintf(".%x.%x.%x", p.cluster, p.origin, p.keys.digest())
	if p.revision == 0 {
		text += ".reset"
	}
	if p.last.effect != unknown && len(p.last.key) <= maxKeyBytes {
		text += "." + p.last.text()
	}
	// Without a checksum, a damaged revision would silently skip changes.
	return text + "." + checksum(text)
}

func (c change) text() string {
	mark := ""
	if c.isQuietSince {
		mark = "0"
	}
	text := fmt.Sprintf("%s.%s%d.", base64.RawURLEncoding.EncodeToString(c.key), mark, c.revision)
	switch c.effect {
	case deleted:
		return text + "deleted"
	case absent:
		return text + "absent"
	default:
		return text + strconv.FormatUint(c.putDigest(), 16)
	}
}

var (
	errDamaged     = fmt.Errorf("%w: the text is not a saved position, or is damaged", ErrInvalidPosition)
	errNewerFormat = fmt.Errorf("%w: it was saved by a newer version, so keep it and use that version", ErrInvalidPosition)
	errOtherRange  = fmt.Errorf("%w: it is of another range, so check the range or start without it", ErrInvalidPosition)
)

// parsePosition parses a position of the range keys. Its errors don't quote the
// text, which is confidential.
func parsePosition(text string, keys keyRange) (position, error) {
	if text == "" {
		return position{keys: keys}, nil
	}

	fields := strings.Split(strings.TrimSpace(text), ".")
	fields, sum := fields[:len(fields)-1], fields[len(fields)-1]
	if sum != checksum(strings.Join(fields, ".")) {
		return position{}, errDamaged
	}
	if len(fields) < 4 {
		return position{}, errNewerFormat
	}

	p := position{keys: keys}
	var rangeDigest uint64
	if !strings.Contains(fields[0], "~") {
		fields[0] += "~0"
	}
	_, err := fmt.Sscanf(strings.Join(fields[:4], "."), "%d~%x.%x.%x.%x",
		&p.revision, &p.epoch, &p.cluster, &p.origin, &rangeDigest)
	switch rest := fields[4:]; {
	case err != nil, len(rest) == 0:
	case len(rest) == 3:
		p.last, err = parseChange(rest[0], rest[1], rest[2])
	case rest[0] == "reset", strings.HasPrefix(rest[0], "listed"):
		p.revision, p.epoch = 0, 0
	default:
		err = errNewerFormat
	}
	if err != nil || p.revision < 0 {
		return position{}, errNewerFormat
	}

	// The other clients leave out the range if they began at a bare revision.
	if rangeDigest != 0 && rangeDigest != keys.digest() {
		return position{}, errOtherRange
	}
	if p.last.effect != unknown && !keys.contains(string(p.last.key)) {
		return position{}, errOtherRange
	}
	return p, nil
}

func parseChange(key, revision, effect string) (c change, err error) {
	var keyErr, revisionErr error
	c.key, keyErr = base64.RawURLEncoding.DecodeString(key)
	c.revision, revisionErr = strconv.ParseInt(revision, 10, 64)
	c.isQuietSince = len(revision) > 1 && revision[0] == '0'
	switch effect {
	case "deleted":
		c.effect = deleted
	case "absent":
		c.effect = absent
	default:
		c.effect = put
		c.digest, err = strconv.ParseUint(effect, 16, 64)
	}
	return c, errors.Join(keyErr, revisionErr, err)
}

func (r keyRange) digest() uint64 {
	return digest([]byte(r.start+r.end), int64(len(r.start)), int64(len(r.end)))
}

func checksum(text string) string {
	return strconv.FormatUint(digest([]byte(text)), 16)
}

// digest hashes the numbers, and then the data.
func digest(data []byte, numbers ...int64) uint64 {
	hash := fnv.New64a()
	for _, number := range numbers {
		hash.Write(binary.LittleEndian.AppendUint64(nil, uint64(number)))
	}
	hash.Write(data)
	return hash.Sum64()
}
