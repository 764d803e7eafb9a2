//! Changes documents with unknown fields at random.

use std::collections::{BTreeMap, HashMap, HashSet};

use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{Rng as _, SeedableRng as _};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::harness::TestServer;

/// An object whose stored form may have the field `secret`, with its id as the value.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct Node {
    id: u64,
    count: u32,
    tags: HashSet<u8>,
    list: Vec<Node>,
    map: HashMap<String, Node>,
}

fn document(random: &mut StdRng, depth: u32) -> Value {
    let mut children = || (0..random.random_range(0..=depth * 3 / 2)).map(|_| document(random, depth - 1)).collect();
    let list: Vec<_> = children();
    let map: BTreeMap<_, _> = ["a", "b", "c"].into_iter().zip(children()).collect();
    let mut node = json!({ "id": random.random::<u64>(), "count": 0, "tags": [1, 2, 3], "list": list, "map": map });
    if random.random_bool(0.5) {
        node["secret"] = node["id"].clone();
    }
    node
}

/// Returns for the id of each object whether it has a secret, which must be its own.
fn owners(node: &Value) -> BTreeMap<u64, bool> {
    assert!(node.get("secret").is_none_or(|secret| *secret == node["id"]), "another owner: {node}");
    let children = node["list"].as_array().unwrap().iter().chain(node["map"].as_object().unwrap().values());
    children.flat_map(owners).chain([(node["id"].as_u64().unwrap(), node.get("secret").is_some())]).collect()
}

fn change(node: &mut Node, random: &mut StdRng) {
    let new = Node { id: random.random(), count: random.random_range(10..1 << 30), ..Node::default() };
    match random.random_range(0..16) {
        0 => node.count += 1,
        1 => node.list.shuffle(random),
        2 => node.list.insert(0, new),
        3 => node.list.retain(|_| random.random()),
        4 => node.list = vec![new],
        5 => drop(node.map.remove("a")),
        6 => node.list.extend(node.map.remove("a")),
        7 => node.map.extend(node.list.pop().map(|moved| (new.id.to_string(), moved))),
        8 => {
            if let [Some(b), Some(c)] = node.map.get_disjoint_mut(["b", "c"]) {
                std::mem::swap(b, c);
            }
        }
        9 => {
            node.map = node.map.drain().collect();
            node.tags = node.tags.drain().collect();
        }
        12 => drop(node.map.insert("a".into(), new)),
        13 => node.list.extend(node.map.insert("b".into(), new)),
        10 | 11 => node.map.get_mut("a").into_iter().for_each(|child| change(child, random)),
        _ => node.list.first_mut().into_iter().for_each(|child| change(child, random)),
    }
}

#[tokio::test(start_paused = true)]
async fn unknown_fields_stay_with_their_owner_or_the_update_fails() {
    let server = TestServer::start().await;
    let nodes = server.client().json::<Node>("/");
    let [mut unchanged, mut written, mut refused] = [0; 3];
    let cases = stentor_harness::settings::quick_or_ci(300, 1000);
    for seed in 0..cases {
        let mut random = StdRng::seed_from_u64(seed);
        let before = document(&mut random, 2);
        let revision = server.put("/n", &before.to_string()).await;
        let updated = nodes.update("n", |node| (0..=seed % 3).for_each(|_| change(node, &mut random))).await;
        let stored = nodes.get("n").await.unwrap().unwrap();
        let was_written = stored.pair().mod_revision() > revision;
        match updated {
            Err(error) => {
                assert!(!was_written && error.to_string().contains("`secret`"), "seed {seed}: {error}");
                refused += 1;
            }
            Ok(updated) if *updated.value() == Node::deserialize(&before).unwrap() => {
                assert!(!was_written, "seed {seed}");
                unchanged += 1;
            }
            Ok(updated) => {
                assert_eq!(updated.value(), stored.value(), "seed {seed}");
                let had_secret = owners(&before);
                for (id, has_secret) in owners(&serde_json::from_slice(stored.pair().value()).unwrap()) {
                    assert_eq!(has_secret, had_secret.get(&id) == Some(&true), "seed {seed}: object {id}");
                }
                written += 1;
            }
        }
    }
    assert!(
        unchanged > cases / 10 && written > cases * 3 / 10 && refused > cases / 10,
        "{unchanged}, {written}, {refused}"
    );
}
