package follow

import (
	"bytes"
	"reflect"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// Namespace follows keys below a prefix as clientv3's package namespace does: the
// prefix is added to the range, and removed from the keys of the updates.
//
// A client whose KV or Watcher was replaced needs this option, since this package
// bypasses them. Pass the prefix that your wrappers add to keys, or the empty
// string if they add none, like those for tracing.
func Namespace(prefix string) Option {
	return func(s *settings) { s.namespace, s.hasNamespace = namespace(prefix), true }
}

// A namespace is the prefix that the store's keys have and the program's lack.
type namespace string

// inStore returns the range of the store that the program means.
func (n namespace) inStore(keys keyRange) keyRange {
	prefix := string(n)
	switch keys.end {
	case "":
	case noBound:
		keys.end = clientv3.GetPrefixRangeEnd(prefix)
	default:
		keys.end = prefix + keys.end
	}
	keys.start = prefix + keys.start
	return keys
}

// strip removes the prefix from the key of an update.
func (n namespace) strip(update Update) {
	switch update := update.(type) {
	case Put:
		update.Key = bytes.TrimPrefix(update.Key, []byte(n))
	case Delete:
		update.Key = bytes.TrimPrefix(update.Key, []byte(n))
	}
}

// isWrapped reports whether the client's KV or Watcher is not the one from
// clientv3.New. There is no telling what a wrapper does to keys.
func isWrapped(client *clientv3.Client) bool {
	return reflect.TypeOf(client.KV) != reflect.TypeOf(clientv3.NewKVFromKVClient(nil, nil)) ||
		reflect.TypeOf(client.Watcher) != reflect.TypeOf(clientv3.NewWatchFromWatchClient(nil, nil))
}
