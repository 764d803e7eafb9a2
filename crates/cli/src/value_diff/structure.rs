//! Compares JSON and YAML documents by the paths of their values, which are written as in jq.

use std::collections::BTreeSet;

use serde_json::Value;
use similar::{DiffOp, DiffTag};

use super::{DiffLine, by_line, edits};

/// Compares two documents by path. Returns `None` unless both are JSON or both are YAML, with an object or a list at
/// the top.
pub(super) fn compare(old: &str, new: &str) -> Option<Vec<DiffLine>> {
    let (old, new) = match (parse_json(old), parse_json(new)) {
        (Some(old), Some(new)) => (old, new),
        _ => (parse_yaml(old)?, parse_yaml(new)?),
    };

    let mut out = Vec::new();
    compare_values("", Some(&old), Some(&new), &mut out);
    Some(out)
}

fn parse_json(text: &str) -> Option<Value> {
    serde_json::from_str(text).ok().filter(is_collection)
}

fn parse_yaml(text: &str) -> Option<Value> {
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
fn compare_values(path: &str, old: Option<&Value>, new: Option<&Value>, out: &mut Vec<DiffLine>) {
    match (old, new) {
        _ if old == new => {}
        (Some(Value::Object(old)), Some(Value::Object(new))) => {
            for name in old.keys().chain(new.keys()).collect::<BTreeSet<_>>() {
                compare_values(&field_path(path, name), old.get(name), new.get(name), out);
            }
        }
        (Some(Value::Array(old)), Some(Value::Array(new))) => compare_lists(path, old, new, out),
        (Some(Value::String(old)), Some(Value::String(new)))
            if old.contains('\n') && new.contains('\n') =>
        {
            out.push(DiffLine::Note(format!(
                "text of {}",
                with_leading_dot(path)
            )));
            out.extend(by_line(old, new));
        }
        _ => {
            let path = with_leading_dot(path);
            out.extend(old.map(|value| DiffLine::Removed(format!("{path}: {value}"))));
            out.extend(new.map(|value| DiffLine::Added(format!("{path}: {value}"))));
        }
    }
}

fn with_leading_dot(path: &str) -> String {
    if path.starts_with('.') {
        path.to_owned()
    } else {
        format!(".{path}")
    }
}

/// Compares lists so that an insertion doesn't count as a change of all later items.
fn compare_lists(path: &str, old: &[Value], new: &[Value], out: &mut Vec<DiffLine>) {
    for (tag, mut removed, mut added) in edits(old, new).iter().map(DiffOp::as_tag_tuple) {
        if tag == DiffTag::Equal {
            continue;
        }

        // Replaced items are compared in pairs, so that only their differing parts are shown.
        loop {
            let old_index = removed.next();
            let new_index = added.next();
            let Some(index) = new_index.or(old_index) else {
                break;
            };
            compare_values(
                &format!("{path}[{index}]"),
                old_index.and_then(|at| old.get(at)),
                new_index.and_then(|at| new.get(at)),
                out,
            );
        }
    }
}

/// Appends a field to a path, quoting its name unless that is an identifier.
fn field_path(path: &str, name: &str) -> String {
    let is_identifier = name.starts_with(|c: char| !c.is_ascii_digit())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    if is_identifier {
        format!("{path}.{name}")
    } else {
        format!("{path}.{}", Value::from(name))
    }
}
