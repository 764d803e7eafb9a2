//! Keeps the fields of a JSON value that the program's type doesn't have.
//!
//! Three texts are compared: the *stored* one, the *old* one into which the type turns it, and the *new* one. A field
//! that is stored but not in the old text is unknown. [`Json`](super::Json) has the rules. Values are copied as text, so
//! that no number loses digits.

use std::collections::{BTreeMap, BTreeSet};

use serde::de::IgnoredAny;

/// Valid JSON.
type Text<'a> = &'a [u8];

/// Decodes a text as the program's type, and encodes it again.
pub(super) type Reread<'a> = &'a dyn Fn(&[u8]) -> Option<Vec<u8>>;

/// An unknown field whose owner is uncertain: its name, and the address and length of its value in the stored text.
#[derive(Debug, thiserror::Error)]
#[error(
    "the type lacks the stored field `{0}`, and it is uncertain which object has it after this change: add the field or \
     a map with `#[serde(flatten)]` to the type, or discard it with `put`"
)]
pub(super) struct Uncertain(String, (usize, usize));

fn place(value: Text<'_>) -> (usize, usize) {
    (value.as_ptr().addr(), value.len())
}

/// Returns the new text with the unknown fields of the stored one.
pub(super) fn keep(stored: Text<'_>, new: Vec<u8>, reread: Reread<'_>) -> Result<Vec<u8>, Uncertain> {
    let stored = stored.trim_ascii();
    let Some(old) = reread(stored) else { return Ok(new) };
    let meaning = |text: &[u8]| reread(text).map(|text| sorted(&text));
    // The inner error means that the merged text has another meaning, for which any field may be to blame.
    let merge = |is_unknown: &dyn Fn(Text<'_>) -> bool| -> Result<_, Uncertain> {
        let mut merge = Merge { is_unknown, changes: Vec::new(), removed: None, has_added: false };
        let Some(field) = merge.unknown(stored, &old) else { return Ok(Ok(new.clone())) };
        let merged = merge.value(stored, &old, &new)?;
        merge.check()?;
        Ok(if meaning(&merged) == meaning(&new) { Ok(merged) } else { Err(field) })
    };
    let old_meaning = Some(sorted(&old));
    // Aliases and fields that are skipped when empty only look unknown: the type minds if their value is nonsense.
    // Finding that out decodes the whole text for each field, so it is done only if it matters.
    let is_ignored = |(address, length): (usize, usize)| {
        let (before, rest) = stored.split_at(address - stored.as_ptr().addr());
        meaning(&[before, b"[[{}],0]", &rest[length..]].concat()) == old_meaning
    };
    match merge(&|_| true) {
        Err(field) if is_ignored(field.1) => Err(field),
        // That takes a type which encodes the same text twice, unlike one with the time as a default.
        Err(_) | Ok(Err(_)) if meaning(stored) == old_meaning => merge(&|value| is_ignored(place(value)))?,
        merged => merged?,
    }
}

struct Merge<'a> {
    /// Takes the value of a field that the old text lacks, as a slice of the stored text.
    is_unknown: &'a dyn Fn(Text<'_>) -> bool,
    /// Old and new value of each added, changed or removed object, and one of its unknown fields.
    changes: Vec<(Vec<u8>, Vec<u8>, Option<Uncertain>)>,
    /// An unknown field of an object that has disappeared.
    removed: Option<Uncertain>,
    /// True if an object has appeared.
    has_added: bool,
}

impl Merge<'_> {
    /// Merges the three texts of a value. One that doesn't exist is empty.
    fn value(&mut self, stored: Text<'_>, old: Text<'_>, new: Text<'_>) -> Result<Vec<u8>, Uncertain> {
        if (old.starts_with(b"{") || new.starts_with(b"{")) && sorted(old) != sorted(new) {
            self.changes.push((sorted(old), sorted(new), self.unknown(stored, old)));
        }
        if let (Some(stored), Some(old), Some(new)) = (members(stored), members(old), members(new)) {
            return self.object(&stored, &old, &new);
        }
        if old == new {
            return Ok(if stored.is_empty() { new } else { stored }.to_vec());
        }
        if let (Some(stored), Some(old), Some(new)) = (elements(stored), elements(old), elements(new)) {
            return self.array(&stored, &old, &new);
        }
        self.replace(stored, old, new)
    }

    /// Records that a value has disappeared, and that another one has appeared with all objects in it.
    fn replace(&mut self, stored: Text<'_>, old: Text<'_>, new: Text<'_>) -> Result<Vec<u8>, Uncertain> {
        self.removed = self.removed.take().or_else(|| self.unknown(stored, old));
        self.has_added |= new.starts_with(b"{");
        for (_, child) in children(new).unwrap_or_default() {
            self.value(b"", b"", child)?;
        }
        Ok(new.to_vec())
    }

    fn object(&mut self, stored: &Members<'_>, old: &Members<'_>, new: &Members<'_>) -> Result<Vec<u8>, Uncertain> {
        let mut fields = Vec::new();
        // Keeps the order of the texts, which matters to some maps.
        let mut names: Vec<_> = new.iter().chain(stored.iter().filter(|(name, _)| !new.contains_key(*name))).collect();
        names.sort_by_key(|(name, value)| (!new.contains_key(*name), value.as_ptr()));
        for (name, _) in names {
            let value = match [stored, old, new].map(|members| members.get(name).copied().unwrap_or_default()) {
                [stored, b"", b""] if (self.is_unknown)(stored) => stored.to_vec(),
                // An alias, whose value can't be compared with what the type has made of it.
                [stored, b"", b""] if stored.windows(2).any(|it| it == b"\":") => {
                    return Err(Uncertain(name.clone(), place(stored)));
                }
                [_, b"", b""] => continue,
                // An object that the type skips while it is empty.
                [stored @ [b'{', ..], b"", new] => self.value(stored, b"{}", new)?,
                [stored, old @ [b'{', ..], new] if is_replaced(old, new) => self.replace(stored, old, new)?,
                [stored, old, new] => self.value(stored, old, new)?,
            };
            if !value.is_empty() {
                fields.push([format!("{}:", serde_json::Value::from(&**name)).into_bytes(), value].concat());
            }
        }
        Ok([b"{", &fields.join(&b',')[..], b"}"].concat())
    }

    fn array(&mut self, stored: &[Text<'_>], old: &[Text<'_>], new: &[Text<'_>]) -> Result<Vec<u8>, Uncertain> {
        // The stored text of each old element. A set has its own order.
        let mut origins = old.to_vec();
        let mut taken = BTreeSet::new();
        for (at, stored) in stored.iter().enumerate() {
            let Some(field) = self.unknown(stored, old.get(at).or(old.first()).unwrap_or(stored)) else { continue };
            let mut places = [at].into_iter().chain(0..old.len());
            let at = places.find(|&at| old.get(at).is_some_and(|old| agree(stored, old)) && taken.insert(at));
            origins[at.ok_or(field)?] = stored;
        }
        let mut equals = BTreeMap::<_, (Vec<_>, Vec<_>)>::new();
        old.iter().enumerate().for_each(|(at, old)| equals.entry(sorted(old)).or_default().0.push(at));
        new.iter().enumerate().for_each(|(at, new)| equals.entry(sorted(new)).or_default().1.push(at));
        let mut merged: Vec<_> = new.iter().map(|new| new.to_vec()).collect();
        for (from, to) in equals.into_values() {
            let is_intact = from.iter().map(|&at| old[at]).eq(to.iter().map(|&at| new[at]));
            if !is_intact && !to.is_empty() && from.len() + to.len() > 2 {
                from.iter().find_map(|&at| self.unknown(origins[at], old[at])).map_or(Ok(()), Err)?;
            }
            for index in 0..from.len().max(to.len()) {
                let (stored, old) = from.get(index).map(|&at| (origins[at], old[at])).unwrap_or_default();
                match to.get(index) {
                    Some(&at) => merged[at] = self.value(stored, old, new[at])?,
                    None => drop(self.value(stored, old, b"")?),
                }
            }
        }
        Ok([b"[", &merged.join(&b',')[..], b"]"].concat())
    }

    /// Fails if the owner of an unknown field may have moved, or another object may have taken its place.
    fn check(self) -> Result<(), Uncertain> {
        let (old, new): (BTreeSet<_>, BTreeSet<_>) = self.changes.iter().map(|it| (it.0.clone(), it.1.clone())).unzip();
        let mut moved = self.changes.into_iter().filter(|(from, to, _)| new.contains(from) || old.contains(to));
        self.removed.filter(|_| self.has_added).or_else(|| moved.find_map(|(.., field)| field)).map_or(Ok(()), Err)
    }

    /// Returns one of the unknown fields of a value, at any depth.
    fn unknown(&self, stored: Text<'_>, old: Text<'_>) -> Option<Uncertain> {
        let Some(old) = members(old) else {
            let old = elements(old)?.into_iter().cycle();
            return elements(stored)?.into_iter().zip(old).find_map(|(stored, old)| self.unknown(stored, old));
        };
        members(stored)?.into_iter().find_map(|(name, stored)| match old.get(&name) {
            Some(old) => self.unknown(stored, old),
            None => (stored.contains(&b'{') || (self.is_unknown)(stored)).then_some(Uncertain(name, place(stored))),
        })
    }
}

/// Returns whether two values both have contents, but none in common.
fn is_replaced(old: Text<'_>, new: Text<'_>) -> bool {
    let [old, new] = [old, new].map(|text| leaves("", text));
    !old.is_empty() && !new.is_empty() && old.is_disjoint(&new)
}

/// Returns the strings, numbers and booleans in a value, each with the name of its field.
fn leaves<'a>(path: &str, text: Text<'a>) -> BTreeSet<(String, Text<'a>)> {
    match children(text) {
        Some(children) => children.into_iter().flat_map(|(name, it)| leaves(&format!("{path}/{name}"), it)).collect(),
        None if matches!(text, b"" | b"null") => BTreeSet::new(),
        None => [(path.to_owned(), text)].into(),
    }
}

/// Returns whether two values are equal in all fields that both have.
fn agree(stored: Text<'_>, old: Text<'_>) -> bool {
    if let (Some(stored), Some(old)) = (members(stored), members(old)) {
        return old.iter().all(|(name, old)| stored.get(name).is_none_or(|stored| agree(stored, old)));
    }
    if let (Some(stored), Some(old)) = (elements(stored), elements(old)) {
        let has_match = |(at, it): (usize, &Text<'_>)| old[at..].iter().chain(&old[..at]).any(|old| agree(it, old));
        return stored.len() == old.len() && stored.iter().enumerate().all(has_match);
    }
    let [stored, old] = [stored, old].map(|text| serde_json::from_slice::<serde_json::Value>(text).unwrap_or_default());
    let as_f32 = stored.as_f64().and_then(|it| (it as f32).to_string().parse().ok());
    stored == old || (old.is_f64() && [stored.as_f64(), as_f32].contains(&old.as_f64()))
}

/// Returns a text that is the same for any order of fields and elements, since hash maps and sets have none.
pub(super) fn sorted(text: Text<'_>) -> Vec<u8> {
    let Some(children) = children(text) else { return text.to_vec() };
    let mut parts: Vec<_> =
        children.iter().map(|(name, it)| [format!("{name:?}").into_bytes(), sorted(it)].concat()).collect();
    parts.sort();
    [&text[..1], &parts.join(&b','), b"]"].concat()
}

/// Splits an object, or an array, whose elements have empty names.
fn children(text: Text<'_>) -> Option<Vec<(String, Text<'_>)>> {
    members(text)
        .map(Vec::from_iter)
        .or_else(|| Some(elements(text)?.into_iter().map(|it| (String::new(), it)).collect()))
}

/// The fields of an object.
type Members<'a> = BTreeMap<String, Text<'a>>;

/// Splits an object. Returns `None` for other values.
fn members(text: Text<'_>) -> Option<Members<'_>> {
    let parts = parts(text.strip_prefix(b"{")?.strip_suffix(b"}")?)?;
    parts.chunks_exact(2).map(|pair| Some((serde_json::from_slice(pair[0]).ok()?, pair[1]))).collect()
}

/// Splits an array. Returns `None` for other values.
fn elements(text: Text<'_>) -> Option<Vec<Text<'_>>> {
    parts(text.strip_prefix(b"[")?.strip_suffix(b"]")?)
}

/// Splits values that are separated by commas or colons.
fn parts(text: &[u8]) -> Option<Vec<Text<'_>>> {
    let mut parts = Vec::new();
    let mut rest = text.trim_ascii();
    while !rest.is_empty() {
        let mut values = serde_json::Deserializer::from_slice(rest).into_iter::<IgnoredAny>();
        values.next()?.ok()?;
        let (part, after) = rest.split_at_checked(values.byte_offset())?;
        parts.push(part);
        rest = after.trim_ascii_start().get(1..).unwrap_or_default().trim_ascii_start();
    }
    Some(parts)
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet, HashSet};

    use serde::{Deserialize, Serialize};

    use crate::typed::{Codec, Json};

    #[derive(Default, Serialize, Deserialize)]
    #[serde(default)]
    struct App {
        #[serde(skip_serializing_if = "Option::is_none", alias = "count")]
        replicas: Option<u32>,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        ports: Vec<Port>,
        #[serde(skip_serializing_if = "BTreeMap::is_empty")]
        named: BTreeMap<String, Port>,
        #[serde(skip_serializing_if = "BTreeSet::is_empty")]
        set: BTreeSet<Port>,
        #[serde(skip_serializing_if = "HashSet::is_empty")]
        tags: HashSet<u32>,
        #[serde(skip_serializing_if = "Option::is_none")]
        state: Option<State>,
    }

    #[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
    struct Port {
        id: u32,
        n: u32,
    }

    #[derive(Serialize, Deserialize)]
    enum State {
        Up { since: u32 },
        Down { since: u32 },
    }

    /// Single quotes stand for double quotes.
    fn changed(stored: &str, change: impl FnOnce(&mut App)) -> String {
        let stored = stored.replace('\'', "\"");
        let mut app: App = Json.decode(stored.as_bytes()).unwrap();
        change(&mut app);
        match Json.encode_over(&app, stored.as_bytes()) {
            Ok(text) => String::from_utf8(text.to_vec()).unwrap().replace('"', "'"),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn unknown_fields_keep_their_text() {
        let stored = r" { 'z' : 1e400 , 'replicas':3, 'a\u0062':[0.10000000000000000000001, '},{\''],'x':null } ";
        let expected = r"{'replicas':4,'z':1e400,'ab':[0.10000000000000000000001, '},{\''],'x':null}";
        assert_eq!(changed(stored, |app| app.replicas = Some(4)), expected);
    }

    #[test]
    fn removed_fields_stay_removed() {
        assert_eq!(changed("{'replicas':3,'x':1}", |app| app.replicas = None), "{'x':1}");
        let stored = "{'named':{'a':{'id':1,'n':1,'x':1},'b':{'id':2,'n':2,'x':2}}}";
        assert_eq!(changed(stored, |app| _ = app.named.remove("a")), "{'named':{'b':{'id':2,'n':2,'x':2}}}");
        let stored = "{'state':{'Up':{'since':1,'x':1}}}";
        let with = |state| changed(stored, |app| app.state = Some(state));
        assert!(with(State::Up { since: 2 }).contains("field `x`"));
        assert!(with(State::Down { since: 2 }).contains("field `x`"));
    }

    #[test]
    fn another_object_under_the_same_name_inherits_nothing() {
        let stored = "{'named':{'a':{'id':1,'n':1,'x':1},'b':{'id':2,'n':2}}}";
        let set = |app: &mut App, name: &str, id, n| app.named.insert(name.into(), Port { id, n });
        assert!(changed(stored, |app| _ = set(app, "a", 1, 3)).contains("{'id':1,'n':3,'x':1}"));
        let refused = |change: &dyn Fn(&mut App)| assert!(changed(stored, change).contains("field `x`"));
        refused(&|app| _ = set(app, "a", 3, 3));
        refused(&|app| app.ports = Vec::from_iter(set(app, "a", 3, 1)));
        refused(&|app| {
            set(app, "a", 3, 1);
            set(app, "previous", 1, 1);
        });
        refused(&|app| {
            app.named.remove("a");
            set(app, "b", 1, 3);
        });
    }

    #[test]
    fn a_refusal_does_not_decode_the_text_for_each_field() {
        let ports: Vec<_> = (0..100).map(|id| serde_json::json!({ "id": id, "n": 0, "x": 1 })).collect();
        let count = std::cell::Cell::new(0);
        let reread = |text: &[u8]| {
            count.set(count.get() + 1);
            serde_json::to_vec(&serde_json::from_slice::<Vec<Port>>(text).ok()?).ok()
        };
        super::keep(&serde_json::to_vec(&ports).unwrap(), br#"[{"id":0,"n":1}]"#.to_vec(), &reread).unwrap_err();
        assert_eq!(count.get(), 2);
    }

    #[test]
    fn numbers_may_be_rounded_to_f32() {
        assert!(super::agree(b"0.123456789", b"0.12345679"));
        assert!(!super::agree(b"0.123456789", b"0.123456788"));
    }

    #[test]
    fn aliases_are_not_unknown() {
        let stored = "{'a':1,'count':3,'z':2}";
        assert_eq!(changed(stored, |app| app.replicas = Some(4)), "{'replicas':4,'a':1,'z':2}");
        assert_eq!(changed(stored, |app| app.replicas = None), "{'a':1,'z':2}");
    }

    #[test]
    fn unknown_fields_follow_their_element() {
        let stored = "{'ports':[{'id':1,'n':1,'x':'a'},{'id':2,'n':2,'x':'b'}]}";
        let check = |change: fn(&mut Vec<Port>), expected: &str| {
            assert_eq!(changed(stored, |app| change(&mut app.ports)), format!("{{'ports':[{expected}]}}"));
        };
        check(|ports| ports.reverse(), "{'id':2,'n':2,'x':'b'},{'id':1,'n':1,'x':'a'}");
        check(|ports| _ = ports.remove(0), "{'id':2,'n':2,'x':'b'}");
        assert!(changed(stored, |app| app.ports[0].n = 7).contains("field `x`"));
        assert!(changed(stored, |app| app.ports = vec![Port { id: 3, n: 3 }]).contains("field `x`"));
        let twins = "{'ports':[{'id':1,'n':1,'x':'a'},{'id':1,'n':1}]}";
        assert!(changed(twins, |app| _ = app.ports.remove(0)).contains("field `x`"));
    }

    #[test]
    fn sets_may_have_another_order() {
        let stored = "{'set':[{'id':2,'n':0,'x':'b'},{'id':1,'n':0,'x':'a'}]}";
        assert_eq!(changed(stored, |app| _ = app.set.pop_last()), "{'set':[{'id':1,'n':0,'x':'a'}]}");
        assert!(changed("{'tags':[1,2,3,4,5,6,7,8],'x':1}", |app| app.replicas = Some(1)).contains("'x':1"));
    }
}
