//! Finds public items that a later release couldn't extend without breaking programs.
//!
//! The rules read the lines of an API list, which have exactly the items that we promise to keep.

use std::collections::BTreeSet;
use std::fmt;

/// Enums that programs should match without a wildcard. A new variant is a breaking change, on purpose.
const CLOSED_ENUMS: [&str; 4] = [
    // A program that ignored a new kind of update would no longer have the keys of the store.
    "stentor_client::Update",
    // A condition holds, or it doesn't.
    "stentor_proto::kv::Conditional",
    // A key exists at the first moment, at the second, or at both.
    "stentor_client::history::Difference",
    // Reading, writing or both.
    "stentor_client::admin::Access",
];

/// The beginnings of the paths that may appear in a stable API. docs/reference/stability.md promises these.
const STABLE_PATHS: [&str; 16] = [
    "alloc::",
    "core::",
    "std::",
    "bytes::",
    "futures_core::",
    "tokio::",
    // These three only appear with the client's features that are named for them in its documentation.
    "rustls::",
    "serde_core::",
    "tonic::",
    "stentor_client::",
    "stentor_proto::Revision",
    "stentor_proto::kv::",
    "stentor_proto::revision::",
    "stentor_server::",
    "stentor_testkit::",
    "stentor_watch::",
];

const NON_EXHAUSTIVE: &str = "#[non_exhaustive] ";

/// A reason why an item can't be extended.
#[derive(Clone, Copy, Debug, PartialEq)]
enum HazardKind {
    ExhaustiveEnum,
    ExhaustiveFields,
    Tuple,
    ArrayLength,
    UnstableType,
}

/// A line of an API list that breaks a rule.
pub(super) struct Hazard<'a> {
    line: &'a str,
    kind: HazardKind,
}

/// Returns the hazards in an API list.
pub(super) fn find(list: &str) -> Vec<Hazard<'_>> {
    let extensible: BTreeSet<&str> = list
        .lines()
        .filter_map(|line| line.strip_prefix(NON_EXHAUSTIVE))
        .map(path_of)
        .collect();

    list.lines()
        .filter_map(|line| {
            let kind = check(line.trim_start_matches(NON_EXHAUSTIVE), &extensible)?;
            Some(Hazard { line, kind })
        })
        .collect()
}

/// Checks one item. `extensible` has the paths of all items that are `#[non_exhaustive]`.
fn check(item: &str, extensible: &BTreeSet<&str>) -> Option<HazardKind> {
    let path = path_of(item);
    if item.starts_with("pub enum ") && !extensible.contains(path) && !CLOSED_ENUMS.contains(&path)
    {
        return Some(HazardKind::ExhaustiveEnum);
    }
    if item.starts_with("pub struct ") && item.contains("(pub ") && !extensible.contains(path) {
        return Some(HazardKind::ExhaustiveFields);
    }

    // Only fields and variants have no keyword before their path. A field continues with a colon and its type.
    if let Some(rest) = item.strip_prefix(&format!("pub {path}")) {
        let (parent, _) = path.rsplit_once("::")?;
        if rest.starts_with(": ") && !extensible.contains(parent) {
            return Some(HazardKind::ExhaustiveFields);
        }
        if has_tuple(rest) {
            return Some(HazardKind::Tuple);
        }
    }

    // In a signature, only the type of an array has a semicolon. Its length is no hazard if the caller chooses it.
    if item.contains(';') && !item.contains("<const ") {
        return Some(HazardKind::ArrayLength);
    }
    paths_in(item)
        .any(|path| !is_stable(path))
        .then_some(HazardKind::UnstableType)
}

/// Returns the first path in an item, which for types, variants and fields is their own.
fn path_of(item: &str) -> &str {
    paths_in(item).next().unwrap_or_default()
}

/// Returns the paths in an item that begin with the name of a crate.
fn paths_in(item: &str) -> impl Iterator<Item = &str> {
    item.split(|c: char| !c.is_alphanumeric() && c != '_' && c != ':')
        // The crate public-api prints the bound `Item: a::B` as `Itema::B`.
        .map(|word| word.trim_start_matches("Item").trim_end_matches(':'))
        .filter(|word| word.contains("::") && word.starts_with(char::is_lowercase))
}

fn is_stable(path: &str) -> bool {
    STABLE_PATHS.iter().any(|start| path.starts_with(start))
}

/// Returns whether a type has parentheses around several elements.
fn has_tuple(text: &str) -> bool {
    let mut open_brackets = Vec::new();
    for c in text.chars() {
        match (c, open_brackets.last()) {
            (',', Some('(')) => return true,
            ('(' | '<', _) => open_brackets.push(c),
            (')', Some('(')) | ('>', Some('<')) => {
                open_brackets.pop();
            }
            _ => {}
        }
    }
    false
}

impl fmt::Display for Hazard<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let remedy = match self.kind {
            HazardKind::ExhaustiveEnum => {
                "a new variant would break matches: add #[non_exhaustive], or give a reason in CLOSED_ENUMS"
            }
            HazardKind::ExhaustiveFields => {
                "a new field would break patterns and literals: add #[non_exhaustive] to the struct or variant"
            }
            HazardKind::Tuple => "a tuple can't gain an element: use named fields",
            HazardKind::ArrayLength => "the length of an array is part of its type: use a slice",
            HazardKind::UnstableType => {
                "a type of this crate may change at any time: wrap the type, or hide the item"
            }
        };
        write!(f, "{}\n    {remedy}", self.line)
    }
}

#[cfg(test)]
mod tests {
    use super::HazardKind::*;
    use super::*;

    fn kinds(lines: &[&str]) -> Vec<HazardKind> {
        let list = lines.join("\n").replace("c::", "stentor_client::");
        find(&list).iter().map(|hazard| hazard.kind).collect()
    }

    #[test]
    fn an_enum_must_be_extensible_or_closed_on_purpose() {
        assert_eq!(kinds(&["pub enum c::Kind"]), [ExhaustiveEnum]);
        assert_eq!(kinds(&["#[non_exhaustive] pub enum c::Kind<T>"]), []);
        assert_eq!(kinds(&["pub enum c::Update<V>"]), []);
    }

    #[test]
    fn public_fields_need_an_extensible_struct() {
        let field = "pub c::Status::len: usize";
        assert_eq!(kinds(&["pub struct c::Status", field]), [ExhaustiveFields]);
        assert_eq!(
            kinds(&["#[non_exhaustive] pub struct c::Status<T>", field]),
            []
        );

        assert_eq!(kinds(&["pub struct c::Id(pub u64)"]), [ExhaustiveFields]);
        assert_eq!(kinds(&["pub struct c::Id(_)"]), []);
    }

    #[test]
    fn an_extensible_enum_does_not_cover_the_fields_of_its_variants() {
        let event = "#[non_exhaustive] pub enum c::Event";
        let field = "pub c::Event::Up::watchers: usize";
        assert_eq!(
            kinds(&[event, "pub c::Event::Up", field]),
            [ExhaustiveFields]
        );
        assert_eq!(
            kinds(&[event, "#[non_exhaustive] pub c::Event::Up", field]),
            []
        );
    }

    #[test]
    fn fields_and_variants_hold_no_tuples() {
        let status = "#[non_exhaustive] pub struct c::Status";
        let field = "pub c::Status::problem: core::option::Option<(c::Error, u64)>";
        assert_eq!(kinds(&[status, field]), [Tuple]);
        assert_eq!(kinds(&["pub c::Event::Up(u64, u64)"]), [Tuple]);
        assert_eq!(kinds(&["pub c::Event::Txn(c::Either<u64, u64>)"]), []);
    }

    #[test]
    fn arrays_have_no_fixed_length() {
        assert_eq!(
            kinds(&["impl<const N: usize> c::IntoBytes for [u8; N]"]),
            []
        );
        assert_eq!(
            kinds(&["pub const c::Counter::ALL: [c::Counter; 11]"]),
            [ArrayLength]
        );
        assert_eq!(
            kinds(&["pub const c::Counter::ALL: &'static [c::Counter]"]),
            []
        );
    }

    #[test]
    fn unstable_types_stay_out_of_signatures() {
        for item in [
            "pub fn c::Client::node(&self) -> stentor_node::Node",
            "pub fn c::Client::put(stentor_proto::etcdserverpb::PutRequest)",
            "pub fn c::Client::set(impl c::Iterator<Itemhttp::IntoUri>)",
        ] {
            assert_eq!(kinds(&[item]), [UnstableType], "{item}");
        }
        assert_eq!(
            kinds(&["pub fn c::Get::key(self) -> Self::Output<bytes::Bytes>"]),
            []
        );
    }
}
