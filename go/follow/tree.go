package follow

import (
	"hash/maphash"
	"iter"
	"strings"
)

// A tree is an ordered map that never changes: with and without return a new one,
// which shares all but a few nodes with the old one. The empty tree is nil.
//
// It is a treap whose priorities are hashes of the keys. So its shape depends only
// on its keys, which lets differingKeys skip all that two trees share.
type tree[T comparable] struct {
	key         string
	left, right *tree[T]
	value       T
	// No node below this one has a higher priority.
	priority uint64
	size     int
}

// prioritySeed is random, so that nobody can choose keys that make a tree deep.
var prioritySeed = maphash.MakeSeed()

func (t *tree[T]) len() int {
	if t == nil {
		return 0
	}
	return t.size
}

// get returns the value of a key, or the zero value if the key is missing.
func (t *tree[T]) get(key string) (value T) {
	for t != nil {
		switch strings.Compare(key, t.key) {
		case -1:
			t = t.left
		case +1:
			t = t.right
		default:
			return t.value
		}
	}
	return value
}

// from iterates over the keys from start on, in order.
func (t *tree[T]) from(start string) iter.Seq2[string, T] {
	return func(yield func(string, T) bool) {
		_, first, rest := t.split(start)
		if first == nil || yield(first.key, first.value) {
			rest.walk(yield)
		}
	}
}

func (t *tree[T]) walk(yield func(string, T) bool) bool {
	return t == nil || t.left.walk(yield) && yield(t.key, t.value) && t.right.walk(yield)
}

// differingKeys iterates in order over the keys that only one of the trees has, or
// that have different values.
func (t *tree[T]) differingKeys(other *tree[T]) iter.Seq[string] {
	return func(yield func(string) bool) { walkDifferences(t, other, yield) }
}

func walkDifferences[T comparable](a, b *tree[T], yield func(string) bool) bool {
	if a == b {
		return true
	}
	if a == nil || b != nil && b.priority > a.priority {
		a, b = b, a
	}
	left, match, right := b.split(a.key)
	isSame := match != nil && match.value == a.value
	return walkDifferences(a.left, left, yield) && (isSame || yield(a.key)) && walkDifferences(a.right, right, yield)
}

func (t *tree[T]) with(key string, value T) *tree[T] {
	return t.insert(&tree[T]{key: key, value: value, priority: maphash.String(prioritySeed, key), size: 1})
}

func (t *tree[T]) insert(leaf *tree[T]) *tree[T] {
	switch {
	case t == nil || leaf.priority >= t.priority:
		left, _, right := t.split(leaf.key)
		return leaf.withChildren(left, right)
	case leaf.key < t.key:
		return t.withChildren(t.left.insert(leaf), t.right)
	default:
		return t.withChildren(t.left, t.right.insert(leaf))
	}
}

func (t *tree[T]) without(key string) *tree[T] {
	switch {
	case t == nil:
		return nil
	case key < t.key:
		return t.withChildren(t.left.without(key), t.right)
	case key > t.key:
		return t.withChildren(t.left, t.right.without(key))
	default:
		return t.left.join(t.right)
	}
}

// split returns the tree of the lower keys, the key's own node, and the tree of
// the higher keys.
func (t *tree[T]) split(key string) (lower, match, higher *tree[T]) {
	switch {
	case t == nil:
		return nil, nil, nil
	case key < t.key:
		lower, match, higher = t.left.split(key)
		return lower, match, t.withChildren(higher, t.right)
	case key > t.key:
		lower, match, higher = t.right.split(key)
		return t.withChildren(t.left, lower), match, higher
	default:
		return t.left, t, t.right
	}
}

// join returns the union with a tree whose keys are all higher.
func (t *tree[T]) join(higher *tree[T]) *tree[T] {
	switch {
	case t == nil:
		return higher
	case higher == nil:
		return t
	case t.priority >= higher.priority:
		return t.withChildren(t.left, t.right.join(higher))
	default:
		return higher.withChildren(t.join(higher.left), higher.right)
	}
}

func (t *tree[T]) withChildren(left, right *tree[T]) *tree[T] {
	if left == t.left && right == t.right {
		return t
	}
	node := *t
	node.left, node.right, node.size = left, right, left.len()+1+right.len()
	return &node
}
