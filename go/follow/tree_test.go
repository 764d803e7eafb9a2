package follow

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
)

func TestTreeActsLikeAMapAndKeepsItsVersions(t *testing.T) {
	type version struct {
		tree *tree[int]
		want map[string]int
	}
	random := rand.New(rand.NewPCG(1, 2))
	var keys []string
	for i := range 40 {
		keys = append(keys, fmt.Sprintf("%02d", i))
	}

	versions := []version{{nil, map[string]int{}}}
	for range 500 {
		next, key := versions[len(versions)-1], keys[random.N(len(keys))]
		next.want = maps.Clone(next.want)
		if value := random.N(3); value == 0 {
			next.tree = next.tree.without(key)
			delete(next.want, key)
		} else {
			next.tree, next.want[key] = next.tree.with(key, value), value
		}
		versions = append(versions, next)
	}

	for i, v := range versions {
		start, other := keys[random.N(len(keys))], versions[random.N(len(versions))]
		var from, wantFrom, wantDiffering []string
		for key, value := range v.tree.from(start) {
			from = append(from, fmt.Sprint(key, "=", value))
		}
		for _, key := range keys {
			if got := v.tree.get(key); got != v.want[key] {
				t.Fatalf("version %d has %s=%d, want %d", i, key, got, v.want[key])
			}
			if key >= start && v.want[key] != 0 {
				wantFrom = append(wantFrom, fmt.Sprint(key, "=", v.want[key]))
			}
			if v.want[key] != other.want[key] {
				wantDiffering = append(wantDiffering, key)
			}
		}

		if !slices.Equal(from, wantFrom) || v.tree.len() != len(v.want) {
			t.Fatalf("version %d has %d keys, and %v from %s on, want %v", i, v.tree.len(), from, start, v.want)
		}
		if got := slices.Collect(v.tree.differingKeys(other.tree)); !slices.Equal(got, wantDiffering) {
			t.Fatalf("version %d differs in %v, want %v", i, got, wantDiffering)
		}
	}
}

func depthOf(t *tree[int]) int {
	if t == nil {
		return 0
	}
	return 1 + max(depthOf(t.left), depthOf(t.right))
}

func TestTreeOfSortedKeysIsShallow(t *testing.T) {
	var all *tree[int]
	for i := range 2000 {
		all = all.with(fmt.Sprintf("%04d", i), i)
	}
	// The usual depth is about 25. Bad luck can't get near this limit.
	if depth := depthOf(all); depth > 100 {
		t.Errorf("the depth is %d", depth)
	}
}

func TestDifferingKeysSkipsWhatTreesShare(t *testing.T) {
	// Comparing these values panics, which shows that their nodes were visited.
	shared := &tree[any]{key: "b", value: []int{}, size: 1}
	before := &tree[any]{key: "a", value: 1, right: shared, size: 2}
	after := &tree[any]{key: "a", value: 2, right: shared, size: 2}
	if got := slices.Collect(before.differingKeys(after)); !slices.Equal(got, []string{"a"}) {
		t.Errorf("got %v", got)
	}
}
