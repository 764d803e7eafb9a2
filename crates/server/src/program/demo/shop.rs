//! The data of the demo: what the people and programs of an imaginary shop write in each second.
//!
//! The past and the present come from the same function, which has no clock and no randomness. So every demo has the
//! same revisions when it starts, and the number of keys is bounded however long it runs.

use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::{
    DeleteRangeRequest, LeaseGrantRequest, PutRequest, RequestOp, TxnRequest,
};
use stentor_proto::storagepb::log_entry::Op;

const MINUTE: u64 = 60;

/// The second at which the server starts. Earlier ones are its past.
pub(super) const START: u64 = 75 * MINUTE;
/// The second in which the bad change is made, as that second's last write.
pub(super) const MISTAKE: u64 = START - 4 * MINUTE;

/// The key that the bad change breaks.
pub(super) const CHECKOUT: &str = "/config/checkout/settings";
const CART: &str = "/config/cart/settings";
const BANNER: &str = "/config/checkout/banner";
const RATE_LIMIT: &str = "/config/checkout/rate-limit";
const PAYMENTS: &str = "/config/payments/settings";
const RANKING: &str = "/config/search/ranking.yaml";

/// The user of the shop's programs.
pub(super) const PROGRAM: &str = "shop";

/// The running programs, as service and number. Each has a lease.
pub(super) const INSTANCES: [(&str, u8); 8] = [
    ("cart", 1),
    ("cart", 2),
    ("checkout", 1),
    ("checkout", 2),
    ("payments", 1),
    ("payments", 2),
    ("payments", 3),
    ("search", 1),
];

const ELECTION: TurnQueue = TurnQueue {
    prefix: "/elections/scheduler",
    instances: [0, 2, 7],
    period: 5 * MINUTE,
    value: name,
};

const LOCK: TurnQueue = TurnQueue {
    prefix: "/locks/invoices",
    instances: [4, 5, 6],
    period: 20,
    value: |_| String::new(),
};

/// An addition to the list of features in the settings of the checkout.
const GIFT_WRAP: &str = r#","gift-wrap""#;

/// A write and its user.
pub(super) type ShopWrite = (&'static str, Op);

/// Returns the writes of a second. While the checkout `is_broken`, orders fail.
pub(super) fn writes(second: u64, is_broken: bool) -> Vec<ShopWrite> {
    let ops = program_ops(second, is_broken);
    let mut writes: Vec<ShopWrite> = ops.into_iter().map(|op| (PROGRAM, op)).collect();

    if second.is_multiple_of(MINUTE) {
        let rollout = format!(r#"{{"enabled":true,"percent":{}}}"#, second / MINUTE % 100);
        writes.push(("deploy-bot", Op::Put(put("/flags/one-click", &rollout))));
    }
    if second == 0 {
        for request in first_deployment() {
            writes.push(("deploy-bot", Op::Put(request)));
        }
    }

    writes.extend(edit(second));
    writes
}

/// Returns the writes of the shop's programs in a second.
fn program_ops(second: u64, is_broken: bool) -> Vec<Op> {
    let mut ops = Vec::new();
    if second == 0 {
        for instance in 0..INSTANCES.len() {
            ops.extend([Op::LeaseGrant(lease(instance)), registration(instance, 0)]);
        }
    }
    if second.is_multiple_of(3) {
        let instance = (second / 3) as usize % INSTANCES.len();
        ops.push(registration(instance, second));
    }

    ops.extend(order(second, is_broken));
    ops.extend(ELECTION.ops(second));
    ops.extend(LOCK.ops(second));
    ops
}

/// Returns whether these settings of the checkout make orders fail.
pub(super) fn breaks_checkout(settings: &[u8]) -> bool {
    let settings = serde_json::from_slice::<serde_json::Value>(settings).unwrap_or_default();
    settings["database"]["timeout_ms"]
        .as_u64()
        .is_none_or(|timeout| timeout < 100)
}

/// Returns the lease of an instance.
pub(super) fn lease(instance: usize) -> LeaseGrantRequest {
    LeaseGrantRequest {
        id: 0x694d_9b3c_51e0_7a04 + 0x1f3 * instance as i64,
        ttl: 30,
    }
}

fn first_deployment() -> Vec<PutRequest> {
    let mut puts = vec![
        put(CART, r#"{"max_items":100,"keep_days":14}"#),
        put(CHECKOUT, &checkout(4, "primary", 2000, "")),
        put(BANNER, "Free shipping until Sunday"),
        put("/config/checkout/currencies", r#"["EUR","GBP","USD"]"#),
        put(RATE_LIMIT, "500"),
        put(PAYMENTS, r#"{"providers":["card","invoice"],"retries":3}"#),
        put(RANKING, &ranking(2)),
        put("/flags/gift-cards", r#"{"enabled":false}"#),
    ];

    for number in 1..=300 {
        let material = ["Oak", "Walnut", "Steel", "Linen", "Wool"][number % 5];
        let kind = ["chair", "lamp", "shelf", "sofa", "stool", "bench", "bed"][number % 7];
        let product = format!(
            r#"{{"name":"{material} {kind}","price":"{}.90"}}"#,
            19 + number * 37 % 480
        );
        puts.push(put(&format!("/catalog/products/{number:04}"), &product));
    }
    puts
}

/// Returns the bad change.
fn mistake() -> Op {
    let requests = [
        Request::RequestPut(put(CHECKOUT, &checkout(6, "replica", 20, GIFT_WRAP))),
        Request::RequestDeleteRange(delete(RATE_LIMIT)),
        Request::RequestPut(put("/config/checkout/debug", "true")),
    ];
    let success = requests
        .map(|request| RequestOp {
            request: Some(request),
        })
        .into();

    Op::Txn(TxnRequest {
        success,
        ..TxnRequest::default()
    })
}

/// Returns the manual edit of the configuration in this second, if there is one.
fn edit(second: u64) -> Option<ShopWrite> {
    if second == MISTAKE {
        return Some(("bob", mistake()));
    }

    let seconds_before_start = START.checked_sub(second)?;
    if !seconds_before_start.is_multiple_of(MINUTE) {
        return None;
    }

    let (user, request) = match seconds_before_start / MINUTE {
        50 => ("alice", put(CHECKOUT, &checkout(6, "primary", 2000, ""))),
        35 => ("carol", put(RANKING, &ranking(3))),
        20 => (
            "deploy-bot",
            put(
                PAYMENTS,
                r#"{"providers":["card","invoice","wallet"],"retries":3}"#,
            ),
        ),
        12 => (
            "alice",
            put(CHECKOUT, &checkout(6, "primary", 2000, GIFT_WRAP)),
        ),
        8 => (
            "carol",
            put(BANNER, "Free shipping and gift wrap until Sunday"),
        ),
        2 => ("alice", put(CART, r#"{"max_items":100,"keep_days":30}"#)),
        _ => return None,
    };
    Some((user, Op::Put(request)))
}

fn checkout(replicas: u8, database: &str, timeout_ms: u16, more_features: &str) -> String {
    let database = format!(
        r#"{{"host":"orders-{database}.internal","pool_size":20,"timeout_ms":{timeout_ms}}}"#
    );
    format!(
        r#"{{"replicas":{replicas},"database":{database},"features":["coupons","saved-cards"{more_features}]}}"#
    )
}

fn ranking(name: u8) -> String {
    format!(
        "# Weights of the fields\nboost:\n  name: {name}\n  description: 1\nsynonyms:\n  - [sofa, couch]\n"
    )
}

/// An order is placed every four seconds, is paid soon after, and is removed after a minute.
fn order(second: u64, is_broken: bool) -> Option<Op> {
    let number = 48_200 + second / 4;
    let status = match second % 4 {
        0 => r#""placed""#,
        1 if is_broken => r#""failed","error":"checkout: the database timed out""#,
        1 => r#""paid""#,
        2 => return Some(Op::DeleteRange(delete(&format!("/orders/{}", number - 15)))),
        _ => return None,
    };

    let items = 1 + number % 5;
    let total = 19 + number % 83;
    let value = format!(r#"{{"items":{items},"total":"{total}.90","status":{status}}}"#);
    Some(Op::Put(put(&format!("/orders/{number}"), &value)))
}

fn registration(instance: usize, second: u64) -> Op {
    let key = format!("/services/{}/{}", INSTANCES[instance].0, name(instance));
    let value = format!(
        r#"{{"address":"10.0.3.{}:8080","connections":{}}}"#,
        11 + instance,
        second * 37 % 241
    );

    Op::Put(PutRequest {
        lease: lease(instance).id,
        ..put(&key, &value)
    })
}

/// The queue of a lock or an election, in which instances take turns.
struct TurnQueue {
    prefix: &'static str,
    /// Indexes into [`INSTANCES`].
    instances: [usize; 3],
    /// Seconds after which the first instance goes to the end of the queue.
    period: u64,
    /// Returns the value that an instance writes.
    value: fn(usize) -> String,
}

impl TurnQueue {
    /// Returns the writes to the queue in a second.
    fn ops(&self, second: u64) -> Vec<Op> {
        if second == 0 {
            return self.instances.map(|instance| self.join(instance)).into();
        }
        if second % self.period != self.period - 1 {
            return Vec::new();
        }

        let turn = (second / self.period) as usize;
        let first = self.instances[turn % self.instances.len()];
        vec![Op::DeleteRange(delete(&self.key(first))), self.join(first)]
    }

    fn join(&self, instance: usize) -> Op {
        Op::Put(PutRequest {
            lease: lease(instance).id,
            ..put(&self.key(instance), &(self.value)(instance))
        })
    }

    fn key(&self, instance: usize) -> String {
        format!("{}/{:x}", self.prefix, lease(instance).id)
    }
}

fn name(instance: usize) -> String {
    let (service, number) = INSTANCES[instance];
    format!("{service}-{number}")
}

fn put(key: &str, value: &str) -> PutRequest {
    PutRequest {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        ..PutRequest::default()
    }
}

fn delete(key: &str) -> DeleteRangeRequest {
    DeleteRangeRequest {
        key: key.to_owned().into(),
        ..DeleteRangeRequest::default()
    }
}

#[cfg(test)]
mod tests {
    use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
    use stentor_state::StateStore;

    use super::*;
    use crate::program::demo::{KEPT_HOURS, QUOTA_MIB};

    #[test]
    fn the_shop_has_bounded_keys_and_never_fills_the_quota() {
        let store = StateStore::open(
            MemoryEngine::open(&Disk::new()).unwrap(),
            Default::default(),
        )
        .unwrap();
        let run = |seconds: std::ops::Range<u64>| {
            for (_, op) in seconds.flat_map(|second| writes(second, true)) {
                store.execute(op).unwrap();
            }
            (store.view().keys(), store.view().used_bytes())
        };

        let (keys, bytes) = run(0..20 * MINUTE);
        let (later_keys, later_bytes) = run(20 * MINUTE..40 * MINUTE);
        assert_eq!(later_keys, keys);

        // The first compaction has the past to remove, and later ones come once an hour.
        let kept_minutes = START / MINUTE + (KEPT_HOURS + 1) * 60;
        assert!(bytes + (later_bytes - bytes) * kept_minutes / 20 < (QUOTA_MIB << 20) / 2);
    }

    #[test]
    fn only_a_short_timeout_or_invalid_settings_break_the_checkout() {
        assert!(!breaks_checkout(
            checkout(6, "replica", 2000, "").as_bytes()
        ));
        for settings in [&checkout(6, "primary", 20, ""), "", "[1]", "{oops"] {
            assert!(breaks_checkout(settings.as_bytes()), "{settings}");
        }
    }
}
