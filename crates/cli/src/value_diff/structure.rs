//! Compares JSON and YAML documents by the paths of their values, which are written as in jq.

use std::collections::BTreeSet;

use serde_json::Value;
use similar::{DiffOp, DiffTag};

use super::{Line, by_line, edits};

/// Returns `None` unless both texts are JSON or both are YAML, with an object or a list at the top.
pub(super) fn compare(old: &str, new: &str) -> Option<Vec<Line>> {
    let (old, new) = json(old)
        .zip(json(new))
        .or_else(|| Some((yaml(old)?, yaml(new)?)))?;
    let mut out = Vec::new();
    values("", Some(&old), Some(&new), &mut out);
    Some(out)
}

fn json(text: &str) -> Option<Value> {
    serde_json::from_str(text).ok().filter(is_collection)
}

fn yaml(text: &str) -> Option<Value> {
    // Broken JSON is often valid YAML, and reading it as such would hide the mistake.
    if text.trim_start().starts_with(['{', '[']) {
        return None;
    }
    let options = serde_saphyr::options! { strict_booleans: true };
    serde_saphyr::from_str_with_options(text, options)
        .ok()
        .filter(is_collection)
}

fn is_collection(value: &Value) -> bool {
    value.is_object() || value.is_array()
}

/// Compares the values at a path. Both parsers limit the depth of documents, and thus of this recursion.
fn values(path: &str, old: Option<&Value>, new: Option<&Value>, out: &mut Vec<Line>) {
    let shown = || {
        if path.starts_with('.') {
            path.to_owned()
        } else {
            format!(".{path}")
        }
    };
    match (old, new) {
        _ if old == new => {}
        (Some(Value::Object(old)), Some(Value::Object(new))) => {
            for name in old.keys().chain(new.keys()).collect::<BTreeSet<_>>() {
                values(&field(path, name), old.get(name), new.get(name), out);
            }
        }
        (Some(Value::Array(old)), Some(Value::Array(new))) => lists(path, old, new, out),
        (Some(Value::String(old)), Some(Value::String(new)))
            if old.contains('\n') && new.contains('\n') =>
        {
            out.push(Line::Note(format!("text of {}", shown())));
            out.extend(by_line(old, new));
        }
        _ => {
            out.extend(old.map(|value| Line::Removed(format!("{}: {value}", shown()))));
            out.extend(new.map(|value| Line::Added(format!("{}: {value}", shown()))));
        }
    }
}

/// Compares lists so that an insertion doesn't count as a change of all later items.
fn lists(path: &str, old: &[Value], new: &[Value], out: &mut Vec<Line>) {
    for (tag, mut removed, mut added) in edits(old, new).iter().map(DiffOp::as_tag_tuple) {
        if tag == DiffTag::Equal {
            continue;
        }
        loop {
            let from = removed.next();
            let to = added.next();
            let Some(index) = to.or(from) else { break };
            values(
                &format!("{path}[{index}]"),
                from.and_then(|at| old.get(at)),
                to.and_then(|at| new.get(at)),
                out,
            );
        }
    }
}

fn field(path: &str, name: &str) -> String {
    let is_identifier = name.starts_with(|c: char| !c.is_ascii_digit())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    if is_identifier {
        format!("{path}.{name}")
    } else {
        format!("{path}.{}", Value::from(name))
    }
}
