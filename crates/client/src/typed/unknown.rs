//! Finds a field of a JSON value that the program's type doesn't know.
//!
//! The *stored* text is compared with the *kept* one, into which the type turns it. A field that isn't kept may still be
//! known: an alias, or one that is skipped while empty. So it is *probed*: its value is replaced by nonsense, which only
//! a type that reads the field will notice. Values stay text throughout, so that no number loses digits.

use std::collections::{BTreeMap, BTreeSet};

use serde::de::IgnoredAny;

/// Valid JSON.
type Text<'a> = &'a [u8];

/// Decodes a text as the program's type, and encodes it again.
pub(super) type Reread<'a> = &'a dyn Fn(&[u8]) -> serde_json::Result<String>;

/// A value that a field either refuses, or keeps as it is.
const NONSENSE: &str = r#"[[{}],"stentor-probe"]"#;

/// Maximum number of bytes that one check reads. Each probe reads the whole text.
pub(super) const BUDGET_BYTES: usize = 256 << 20;

/// Reason why a stored value must not be overwritten.
#[derive(Debug, thiserror::Error)]
pub(super) enum Loss {
    #[error("the type lacks `{0}`: add that field, or a map with `#[serde(flatten)]`")]
    Unknown(String),
    #[error("the type omits or rewrites more fields than can be checked, such as `{0}`")]
    Unchecked(String),
    #[error(transparent)]
    Invalid(#[from] serde_json::Error),
}

/// Checks that the type knows every field of a text.
pub(super) fn check(text: Text<'_>, reread: Reread<'_>, budget_bytes: usize) -> Result<(), Loss> {
    let kept = reread(text)?;
    let is_read = |value: Text<'_>| {
        let (before, rest) = text.split_at(value.as_ptr().addr() - text.as_ptr().addr());
        let probe = [before, NONSENSE.as_bytes(), &rest[value.len()..]].concat();
        reread(&probe).map_or(true, |probed| {
            probed.matches(NONSENSE).count() > kept.matches(NONSENSE).count()
        })
    };
    let mut read_bytes = 0;
    // The path of a value, its stored text, and the kept one: `None` for a field that must be probed.
    let mut pending = vec![(String::new(), text.trim_ascii(), Some(kept.as_bytes()))];
    while let Some((path, stored, kept)) = pending.pop() {
        read_bytes += if kept.is_some() {
            stored.len()
        } else {
            text.len()
        };
        let kept = match kept {
            Some(kept) if kept == stored => continue,
            _ if read_bytes > budget_bytes => return Err(Loss::Unchecked(path)),
            None if !is_read(stored) => return Err(Loss::Unknown(path)),
            kept => kept.unwrap_or_default(),
        };
        if let Some(fields) = members(stored) {
            let kept = members(kept)
                .filter(|kept| may_correspond(&fields, kept))
                .unwrap_or_default();
            for (name, value) in fields {
                pending.push((format!("{path}.{name}"), value, kept.get(&name).copied()));
            }
        } else if let Some(stored) = elements(stored) {
            let kept = elements(kept).unwrap_or_default();
            let intact = BTreeSet::from_iter(&kept);
            for (at, element) in stored
                .into_iter()
                .enumerate()
                .filter(|(_, element)| !intact.contains(element))
            {
                pending.push((
                    format!("{path}[{at}]"),
                    element,
                    Some(kept.get(at).copied().unwrap_or_default()),
                ));
            }
        }
    }
    Ok(())
}

/// Returns false if two objects differ in a string. A set changes the order of its elements, so they may be different
/// variants of an enum, which know different fields.
fn may_correspond(stored: &Members<'_>, kept: &Members<'_>) -> bool {
    kept.iter().all(|(name, kept)| {
        !kept.starts_with(b"\"") || stored.get(name).is_none_or(|stored| stored == kept)
    })
}

/// Returns a text that is the same for any order of fields and elements, since hash maps and sets have none.
pub(super) fn sorted(text: Text<'_>) -> Vec<u8> {
    let Some(children) = children(text) else {
        return text.to_vec();
    };
    let mut parts: Vec<_> = children
        .iter()
        .map(|(name, it)| [format!("{name:?}").into_bytes(), sorted(it)].concat())
        .collect();
    parts.sort();
    [&text[..1], &parts.join(&b','), b"]"].concat()
}

/// Splits an object, or an array, whose elements have empty names.
fn children(text: Text<'_>) -> Option<Vec<(String, Text<'_>)>> {
    members(text).map(Vec::from_iter).or_else(|| {
        Some(
            elements(text)?
                .into_iter()
                .map(|it| (String::new(), it))
                .collect(),
        )
    })
}

/// The fields of an object.
type Members<'a> = BTreeMap<String, Text<'a>>;

/// Splits an object. Returns `None` for other values.
fn members(text: Text<'_>) -> Option<Members<'_>> {
    let parts = parts(text.strip_prefix(b"{")?.strip_suffix(b"}")?)?;
    parts
        .chunks_exact(2)
        .map(|pair| Some((serde_json::from_slice(pair[0]).ok()?, pair[1])))
        .collect()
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
        rest = after
            .trim_ascii_start()
            .get(1..)
            .unwrap_or_default()
            .trim_ascii_start();
    }
    Some(parts)
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use serde::{Deserialize, Serialize};

    use super::*;

    #[derive(Default, Serialize, Deserialize)]
    #[serde(default)]
    struct App {
        #[serde(skip_serializing_if = "Option::is_none", alias = "count")]
        replicas: Option<u128>,
        #[serde(skip_serializing_if = "Vec::is_empty", alias = "listen")]
        ports: Vec<Port>,
        named: BTreeMap<u32, Port>,
        logins: BTreeSet<Login>,
        #[serde(skip_serializing_if = "Option::is_none")]
        any: Option<serde_json::Value>,
    }

    #[derive(Serialize, Deserialize)]
    struct Port {
        id: f32,
    }

    #[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
    #[serde(tag = "by")]
    enum Login {
        Key { secret: u32 },
        Name {},
    }

    /// Single quotes stand for double quotes.
    fn checked(stored: &str, budget_bytes: usize) -> Result<(), Loss> {
        let reread = |text: &[u8]| serde_json::to_string(&serde_json::from_slice::<App>(text)?);
        check(stored.replace('\'', "\"").as_bytes(), &reread, budget_bytes)
    }

    #[test]
    fn known_fields_pass_however_they_are_written() {
        for stored in [
            r" { 'r\u0065plicas' : 340282366920938463463374607431768211455 } ",
            "{'replicas':null,'ports':[],'any':null}",
            "{'count':3,'listen':[{'id':0.123456789}]}",
            "{'any':{'b':[{'c': 1}],'a':2}}",
            "{'logins':[{'by': 'Name'},{'secret':1,'by':'Key'}]}",
        ] {
            checked(stored, BUDGET_BYTES).expect(stored);
        }
    }

    #[test]
    fn unknown_fields_are_named() {
        let deep = format!("{{'x':{}{}}}", "[".repeat(100_000), "]".repeat(100_000));
        for (stored, expected) in [
            ("{'x':null}", ".x"),
            ("{'x':1e400,'count':3}", ".x"),
            (&deep, ".x"),
            (&format!("{{'any':{NONSENSE},'x':1}}"), ".x"),
            ("{'listen':[{'id':1},{'id':2,'x':1}]}", ".listen[1].x"),
            ("{'named':{'7':{'id':1,'x':{}}}}", ".named.7.x"),
            (
                "{'logins':[{'by':'Name','secret':1},{'by':'Key','secret':1}]}",
                ".logins[0].secret",
            ),
        ] {
            let loss = checked(stored, BUDGET_BYTES);
            assert!(
                matches!(&loss, Err(Loss::Unknown(path)) if path == expected),
                "{expected}: {loss:?}"
            );
        }
    }

    #[test]
    fn only_probes_use_up_the_budget() {
        let ports = vec!["{'id': 1}"; 100].join(",");
        checked(&format!("{{'ports':[{ports}]}}"), 10 * ports.len()).unwrap();
        let loss = checked(&format!("{{'listen':[{ports}]}}"), 10 * ports.len());
        assert!(matches!(loss, Err(Loss::Unchecked(_))), "{loss:?}");
    }
}
