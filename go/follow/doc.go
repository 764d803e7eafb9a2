// Package follow keeps a program in step with a range of keys in Stentor or
// etcd. It works on the clientv3.Client that the program already has, and uses
// that client's connections, TLS and login.
//
// [Prefix] is a watch that begins with the current keys, survives compactions,
// notices a store that went back in time, and can be continued after a crash:
//
//	for update, err := range follow.Prefix(ctx, client, "/task/17/", follow.Resume(saved)) {
//		if err != nil {
//			return err
//		}
//		switch update := update.(type) {
//		case follow.Put:
//			start(update.Key, update.Value) // The task is no longer stale.
//		case follow.Delete:
//			stop(update.Key)
//		case follow.Reset:
//			save(update.Position())
//			markAllStale()
//		case follow.Synced:
//			stopStale()
//			save(update.Position())
//		}
//	}
//
// If you only need to look up the current keys, as for service discovery or
// configuration, let a [Copy] handle the updates:
//
//	services := follow.NewCopy(follow.Prefix(ctx, client, "/services/"))
//
// [NewCopyOf] makes a copy with values of your own type. A copy can also tell which
// keys have changed ([CopyOf.Subscribe]), wait for your own write ([CopyOf.WaitFor]),
// and answer a readiness check ([Status.Ready]).
//
// # Faults
//
// A loop outlasts broken connections, elections, outages and a missing
// permission. It also leaves a member that has lost its leader or has been
// silent for 20 seconds. It logs each such fault, yields [Interrupted], and
// tries again after a pause of up to 10 seconds.
//
// A loop ends when you break out of it, or after it has yielded an error. Use
// [errors.Is] to tell these errors apart:
//
//   - the error of the context, or [ErrClientClosed];
//   - [ErrInvalidPosition], [ErrEmptyRange] or [ErrWrappedClient], at once;
//   - [ErrOtherCluster], after a minute in which only another cluster responded;
//   - [rpctypes.ErrAuthFailed], [rpctypes.ErrInvalidAuthToken] or
//     [rpctypes.ErrUserEmpty], after a minute in which the login was refused.
//
// # Clusters
//
// A loop belongs to the cluster of its saved position, or else to the first
// cluster that responds. It takes no keys from another cluster, not even from
// one that was restored from a backup, since that may be a copy for staging. To
// allow that, use [AcceptReplacedCluster]. A Stentor that continues the loop's
// etcd after a migration needs no option.
//
// # Many ranges
//
// The loops of a client share one gRPC stream, and so log in only once. A slow
// loop delays no other loop and needs no growing buffer: it moves to a stream of
// its own, which the server fills only as fast as the loop reads.
package follow
