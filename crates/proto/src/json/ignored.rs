//! Decides whether an unknown field of a request that changes the store may be ignored.
//!
//! Real clients send fields of their own, so an unknown field is no mistake in itself. It is one if there is a sign that
//! its author has meant a known field, since the request would then make another change than the intended one.

use std::fmt;

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};

use crate::json::schema::{Field, MessageSchema, fold};

/// Fields that don't affect what is written.
const HARMLESS: [&str; 2] = ["prev_kv", "physical"];

/// Folded names that other APIs use, with the field that they stand for here.
const SYNONYMS: [(&str, &str); 10] = [
    ("ttl", "lease"),
    ("prefix", "range_end"),
    ("recursive", "range_end"),
    ("endkey", "range_end"),
    ("op", "result"),
    ("operator", "result"),
    ("type", "target"),
    ("field", "target"),
    ("permission", "permType"),
    ("leaseid", "ID"),
];

/// Folded names of the conditions that a write could have in etcd's API v2. Even `false` and 0 are conditions there.
const GUARDS_OF_V2: [&str; 3] = ["prevexist", "prevvalue", "previndex"];

/// Messages that rarely make sense without one of these fields. If all are missing, an unknown field has taken their place.
const ESSENTIAL: [(&str, &[&str]); 7] = [
    ("etcdserverpb.PutRequest", &["value", "ignore_value"]),
    (
        "etcdserverpb.Compare",
        &[
            "version",
            "create_revision",
            "mod_revision",
            "value",
            "lease",
        ],
    ),
    ("etcdserverpb.LeaseGrantRequest", &["TTL"]),
    (
        "etcdserverpb.AuthUserAddRequest",
        &["password", "hashedPassword", "options"],
    ),
    (
        "etcdserverpb.AuthUserChangePasswordRequest",
        &["password", "hashedPassword"],
    ),
    ("v3electionpb.CampaignRequest", &["value"]),
    ("v3electionpb.ProclaimRequest", &["value"]),
];

/// Messages in which people may put a comparison or an operation in the wrong place.
const PARTS_OF_TRANSACTIONS: [&str; 4] = [
    "etcdserverpb.TxnRequest",
    "etcdserverpb.RequestOp",
    "etcdserverpb.PutRequest",
    "etcdserverpb.DeleteRangeRequest",
];

/// Shortest name that counts as the abbreviation or the stem of another, in bytes.
const MIN_STEM: usize = 3;

/// Shortest name in which typos are recognised, in bytes. Shorter names are close to too many words.
const MIN_MISSPELT: usize = 5;

/// An unknown field that can't be ignored.
#[derive(Debug, thiserror::Error)]
pub(super) enum Mistake {
    #[error("unknown field {name:?}: did you mean {meant:?}?")]
    Misnamed { name: String, meant: &'static str },
    #[error("unknown field {name:?}, while {} is missing", missing.join(" or "))]
    Replaces {
        name: String,
        missing: &'static [&'static str],
    },
    #[error(
        "unknown field {name:?} has a comparison or an operation, which must be in \"compare\", \"success\" or \
         \"failure\" of a transaction"
    )]
    Misplaced { name: String },
    #[error(
        "unknown field {name:?} is a condition of the API v2: use a transaction with \"compare\""
    )]
    GuardOfV2 { name: String },
}

/// Collects the unknown fields of one object. Its size doesn't grow with their number.
pub(super) struct UnknownFields {
    message: &'static MessageSchema,
    /// The first unknown field that has content.
    first: Option<String>,
    /// The first unknown field that names a key.
    with_key: Option<String>,
    /// The first unknown field that is one of [`GUARDS_OF_V2`].
    guard: Option<String>,
    /// The index of each known field that an unknown one resembles, with the name of the latter.
    lookalikes: Vec<(usize, String)>,
}

impl UnknownFields {
    pub(super) fn of(message: &'static MessageSchema) -> UnknownFields {
        UnknownFields {
            message,
            first: None,
            with_key: None,
            guard: None,
            lookalikes: Vec::new(),
        }
    }

    pub(super) fn add(&mut self, name: &str, content: Content) {
        let folded = fold(name);
        if GUARDS_OF_V2.contains(&folded.as_str()) {
            self.guard.get_or_insert_with(|| name.to_owned());
        }

        // Under its right name, an empty value would have no effect either.
        if content == Content::Empty {
            return;
        }

        self.first.get_or_insert_with(|| name.to_owned());
        if content == Content::Key {
            self.with_key.get_or_insert_with(|| name.to_owned());
        }

        for (index, field) in self.message.fields.iter().enumerate() {
            let is_noted = self.lookalikes.iter().any(|(noted, _)| *noted == index);
            if !is_noted && resembles(&folded, field) {
                self.lookalikes.push((index, name.to_owned()));
            }
        }
    }

    /// Checks the complete object. `given` is the bit set of the known fields that it has.
    pub(super) fn check(self, given: u64) -> Result<(), Mistake> {
        if let Some(name) = self.guard {
            return Err(Mistake::GuardOfV2 { name });
        }
        let Some(first) = self.first else {
            return Ok(());
        };
        let fields = &self.message.fields;
        let is_given = |index: usize| given & (1 << index) != 0;

        for (index, name) in &self.lookalikes {
            let field = &fields[*index];
            // A name such as `value_type` beside `value` stands for no other field either.
            let is_explained = self
                .lookalikes
                .iter()
                .any(|(other, other_name)| other_name == name && is_given(*other));
            if !is_explained && !HARMLESS.contains(&field.name.as_str()) {
                return Err(Mistake::Misnamed {
                    name: name.clone(),
                    meant: &field.name,
                });
            }
        }

        if let Some(name) = self.with_key
            && PARTS_OF_TRANSACTIONS.contains(&self.message.name.as_str())
        {
            return Err(Mistake::Misplaced { name });
        }

        for (message, missing) in ESSENTIAL {
            let has_one = (fields.iter().enumerate())
                .any(|(index, field)| is_given(index) && missing.contains(&field.name.as_str()));
            if message == self.message.name && !has_one {
                return Err(Mistake::Replaces {
                    name: first,
                    missing,
                });
            }
        }
        Ok(())
    }
}

/// Returns whether a folded name is probably meant to be that of `field`.
fn resembles(name: &str, field: &Field) -> bool {
    let known = field.folded_name.as_str();
    let is_longer = known.len() >= MIN_STEM && name.starts_with(known);
    let is_shorter = name.len() >= MIN_STEM && (known.starts_with(name) || known.ends_with(name));
    let is_misspelt = known.len() >= MIN_MISSPELT && has_one_typo(name, known);

    name == known
        || is_longer
        || is_shorter
        || is_misspelt
        || SYNONYMS.contains(&(name, field.name.as_str()))
}

/// Returns whether two names differ by one wrong, missing or extra letter, or by two swapped ones. Unlike a general edit
/// distance, this takes linear time and no memory, which matters because clients choose the names.
fn has_one_typo(name: &str, known: &str) -> bool {
    let (mut name, mut known) = (name.as_bytes(), known.as_bytes());
    while let ([a, name_rest @ ..], [b, known_rest @ ..]) = (name, known)
        && a == b
    {
        (name, known) = (name_rest, known_rest);
    }
    while let ([name_rest @ .., a], [known_rest @ .., b]) = (name, known)
        && a == b
    {
        (name, known) = (name_rest, known_rest);
    }

    match (name, known) {
        ([a, b], [c, d]) => a == d && b == c,
        _ => name.len() <= 1 && known.len() <= 1,
    }
}

/// What the value of an unknown field contains. A list or an object counts as the greatest of its parts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Content {
    /// Nothing but null, false, zero and empty strings.
    Empty,
    /// Any other value.
    Data,
    /// An object with the field `key`, as each comparison and each operation has.
    Key,
}

impl Content {
    fn data_if(has_data: bool) -> Content {
        if has_data {
            Content::Data
        } else {
            Content::Empty
        }
    }
}

impl<'de> Deserialize<'de> for Content {
    fn deserialize<D: Deserializer<'de>>(json: D) -> Result<Content, D::Error> {
        json.deserialize_any(ContentVisitor)
    }
}

struct ContentVisitor;

impl<'de> Visitor<'de> for ContentVisitor {
    type Value = Content;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    fn visit_unit<E>(self) -> Result<Content, E> {
        Ok(Content::Empty)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Content, E> {
        Ok(Content::data_if(value))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Content, E> {
        Ok(Content::data_if(value != 0))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Content, E> {
        Ok(Content::data_if(value != 0))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Content, E> {
        Ok(Content::data_if(value != 0.0))
    }

    fn visit_str<E>(self, text: &str) -> Result<Content, E> {
        // Integers may be written as strings.
        Ok(Content::data_if(!matches!(text, "" | "0")))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Content, A::Error> {
        let mut content = Content::Empty;
        while let Some(element) = list.next_element()? {
            content = content.max(element);
        }
        Ok(content)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Content, A::Error> {
        let mut content = Content::Empty;
        while let Some((name, value)) = object.next_entry::<String, Content>()? {
            let is_key = name.eq_ignore_ascii_case("key") && value != Content::Empty;
            content = content.max(if is_key { Content::Key } else { value });
        }
        Ok(content)
    }
}
