package follow

import "time"

// recentTime is how recently a cluster must have responded to count as serving. It
// is a guess, and spans a few attempts.
const recentTime = refusalLimit / 2

// The neighbours are the clusters that have responded in place of the follower's
// own. One of them may have replaced it.
type neighbours map[uint64]neighbour

type neighbour struct {
	lastSeen time.Time
	// isCopy is true if the follower's own cluster has responded after this one. The
	// two have then run side by side.
	isCopy bool
}

// recordOther records a response from another cluster.
func (n neighbours) recordOther(cluster uint64) {
	n[cluster] = neighbour{lastSeen: time.Now(), isCopy: n[cluster].isCopy}
}

// recordOwn records a response from the follower's own cluster.
func (n neighbours) recordOwn(own uint64) {
	for cluster, other := range n {
		if cluster != own {
			n[cluster] = neighbour{lastSeen: other.lastSeen, isCopy: true}
		}
	}
}

// successor returns the cluster that has replaced the follower's own, or 0 if no
// cluster or more than one may have.
func (n neighbours) successor() (found uint64) {
	for cluster, other := range n {
		if other.isCopy || time.Since(other.lastSeen) > recentTime {
			continue
		}
		if found != 0 {
			return 0
		}
		found = cluster
	}
	return found
}
