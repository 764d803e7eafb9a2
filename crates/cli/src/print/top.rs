//! Formats the prefixes that fill the store.

use prost::Message as _;
use stentor_proto::introspectionpb::{PrefixUsage, TopResponse};

use super::{OutputFormat, Printer, coverage, size};
use crate::json;
use crate::table::TextTable;

impl Printer {
    /// Formats the usage by prefix. `errors` come from the member's status, and don't appear in JSON or protobuf.
    pub(crate) fn top(&self, response: &TopResponse, errors: &[String]) -> Vec<u8> {
        let table = match self.format {
            OutputFormat::Json => return json::line(response).into(),
            OutputFormat::Protobuf => return response.encode_to_vec(),
            OutputFormat::Table => self.usage_rows(response).to_string(),
            OutputFormat::Simple | OutputFormat::Fields => {
                self.usage_rows(response).without_borders(&[7])
            }
        };
        format!(
            "{table}\n{}{}",
            no_space_alarm_line(errors),
            notes(response)
        )
        .into_bytes()
    }

    fn usage_rows(&self, response: &TopResponse) -> TextTable {
        let mut table = TextTable::new(&[
            "size", "current", "history", "keys", "versions", "writes/s", "watchers", "prefix",
        ]);

        let mut total = response.total.clone().unwrap_or_default();
        let name = if total.key.is_empty() {
            "(total)".to_owned()
        } else {
            format!("(total of {})", self.key(&total.key))
        };
        // These belong to no prefix. Add them to the total of the whole store, so that it matches the quota usage.
        let mut beside_keys = vec![
            (response.lease_bytes, "(leases)"),
            (response.account_bytes, "(users and roles)"),
        ];
        beside_keys.retain(|(bytes, _)| *bytes > 0 && total.key.is_empty());
        total.stored_bytes += beside_keys.iter().map(|(bytes, _)| bytes).sum::<u64>();
        table.row(usage_cells(&total, response.unexplained_bytes, name));

        for usage in &response.rows {
            table.row(usage_cells(usage, 0, self.key(&usage.key)));
        }
        if let Some(others) = &response.others {
            table.row(usage_cells(others, 0, "(other keys)".to_owned()));
        }

        for (bytes, name) in beside_keys {
            table.row(size_cells(bytes, name));
        }
        if response.unexplained_bytes > 0 {
            let name = if total.history_estimated || total.bytes_estimated {
                "(missed by the sample, or compacted and not freed yet)"
            } else {
                "(compacted, and not freed yet)"
            };
            table.row(size_cells(response.unexplained_bytes, name));
        }
        table
    }
}

fn mark_if_estimated(number: String, estimated: bool) -> String {
    if estimated {
        format!("~{number}")
    } else {
        number
    }
}

/// Returns the row of a prefix. `unexplained_bytes` are stored bytes that count as neither current nor history.
fn usage_cells(usage: &PrefixUsage, unexplained_bytes: u64, name: String) -> Vec<String> {
    let current_bytes = usage
        .stored_bytes
        .saturating_sub(usage.history_bytes + unexplained_bytes);

    vec![
        mark_if_estimated(size(usage.stored_bytes), usage.stored_estimated),
        mark_if_estimated(size(current_bytes), usage.bytes_estimated),
        mark_if_estimated(size(usage.history_bytes), usage.history_estimated),
        usage.keys.to_string(),
        usage.versions.to_string(),
        mark_if_estimated(
            format!("{:.1}", usage.writes_per_minute as f64 / 60.0),
            usage.writes_estimated,
        ),
        format!(
            "{}{}",
            usage.watchers,
            if usage.watchers_estimated { "+" } else { "" }
        ),
        name,
    ]
}

/// Returns a row that has only a size and a name.
fn size_cells(bytes: u64, name: &str) -> Vec<String> {
    let mut row = vec![size(bytes)];
    row.resize(7, "-".to_owned());
    row.push(name.to_owned());
    row
}

/// Returns a line if the store refuses writes for lack of space, which may be the case below 100 % of the quota.
fn no_space_alarm_line(errors: &[String]) -> &'static str {
    if errors.iter().any(|error| error.contains("alarm:NOSPACE")) {
        "Alarm NOSPACE: the store is full, so puts are refused.\n"
    } else {
        ""
    }
}

/// Returns the lines below the table.
fn notes(response: &TopResponse) -> String {
    let total = response.total.clone().unwrap_or_default();
    let used = response.used_bytes;
    let quota = response.quota_bytes;
    let mut out = format!("The store uses {}", size(used));
    out += &match used.saturating_mul(100).checked_div(quota) {
        Some(percent) => format!(" of its quota of {} ({percent} %).", size(quota)),
        None => ", and has no quota.".to_owned(),
    };

    let freed = mark_if_estimated(size(total.history_bytes), total.history_estimated);
    let scope = if total.key.is_empty() {
        ""
    } else {
        " of this prefix"
    };
    out += &format!(" A compaction would free {freed}{scope}.\n");

    if total.bytes_estimated || total.history_estimated {
        out += "Sizes with ~ are estimated from a sample, which can miss large values. --exact reads all of them.\n";
    }
    if quota > 0 && total.history_bytes > quota / 4 {
        out += "`stentorctl compaction now` discards the history of ALL keys, and `compaction 1h` all but an hour.\n";
    }
    out + &coverage::notes(coverage::Subject::Watchers, response.coverage.as_ref())
}

#[cfg(test)]
mod tests {
    use stentor_proto::introspectionpb::{Coverage, CoveredMember};

    use super::*;

    #[test]
    fn the_rows_add_up_to_the_quota_and_estimates_are_marked() {
        let exact = PrefixUsage {
            keys: 2,
            stored_bytes: 2_048,
            versions: 3,
            writes_per_minute: 90,
            ..Default::default()
        };
        let sampled = PrefixUsage {
            key: "/a\x1b/".into(),
            history_bytes: 1_536,
            bytes_estimated: true,
            stored_estimated: true,
            history_estimated: true,
            writes_estimated: true,
            watchers_estimated: true,
            ..exact.clone()
        };
        let total = PrefixUsage {
            key: "".into(),
            stored_bytes: 5_120,
            stored_estimated: false,
            ..sampled.clone()
        };

        let absent = CoveredMember {
            name: "c".into(),
            error: "no response".into(),
            ..Default::default()
        };
        let response = TopResponse {
            total: Some(total),
            rows: vec![sampled],
            others: Some(exact),
            unexplained_bytes: 1_024,
            lease_bytes: 256,
            account_bytes: 256,
            used_bytes: 5_632,
            quota_bytes: 5_632,
            coverage: Some(Coverage {
                members: vec![absent],
                is_relay: false,
            }),
            ..Default::default()
        };

        let text = Printer {
            format: OutputFormat::Simple,
            hex: false,
        }
        .top(&response, &[]);
        let expected = r#"   SIZE  CURRENT   HISTORY  KEYS  VERSIONS  WRITES/S  WATCHERS  PREFIX
5.5 KiB   ~3 KiB  ~1.5 KiB     2         3      ~1.5        0+  (total)
 ~2 KiB   ~512 B  ~1.5 KiB     2         3      ~1.5        0+  "/a\x1b/"
  2 KiB    2 KiB       0 B     2         3       1.5         0  (other keys)
  256 B        -         -     -         -         -         -  (leases)
  256 B        -         -     -         -         -         -  (users and roles)
  1 KiB        -         -     -         -         -         -  (missed by the sample, or compacted and not freed yet)

The store uses 5.5 KiB of its quota of 5.5 KiB (100 %). A compaction would free ~1.5 KiB.
Sizes with ~ are estimated from a sample, which can miss large values. --exact reads all of them.
`stentorctl compaction now` discards the history of ALL keys, and `compaction 1h` all but an hour.
The watchers of member c are missing: no response.
"#;
        assert_eq!(String::from_utf8(text).unwrap(), expected);
    }
}
