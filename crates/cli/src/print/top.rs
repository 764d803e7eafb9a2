//! Formats the prefixes that fill the store.

use prost::Message as _;
use stentor_proto::introspectionpb::{PrefixUsage, TopResponse};

use super::{Format, Printer, coverage, size};
use crate::json;
use crate::table::Table;

impl Printer {
    /// `errors` are those of the member's status. Only the formats for people show them.
    pub(crate) fn top(&self, response: &TopResponse, errors: &[String]) -> Vec<u8> {
        let table = match self.format {
            Format::Json => return json::line(response).into(),
            Format::Protobuf => return response.encode_to_vec(),
            Format::Table => self.usage_rows(response).to_string(),
            Format::Simple | Format::Fields => self.usage_rows(response).plain(&[7]),
        };
        format!("{table}\n{}{}", alarm(errors), notes(response)).into_bytes()
    }

    fn usage_rows(&self, response: &TopResponse) -> Table {
        let mut table = Table::new(&[
            "size", "current", "history", "keys", "versions", "writes/s", "watchers", "prefix",
        ]);
        let mut total = response.total.clone().unwrap_or_default();
        let name = if total.key.is_empty() {
            String::new()
        } else {
            format!(" of {}", self.key(&total.key))
        };
        // Leases belong to no prefix, but the total of the store must be that of the quota.
        let lease_bytes = if total.key.is_empty() {
            response.lease_bytes
        } else {
            0
        };
        total.stored_bytes += lease_bytes;
        table.row(cells(
            &total,
            response.unexplained_bytes,
            format!("(total{name})"),
        ));
        for usage in &response.rows {
            table.row(cells(usage, 0, self.key(&usage.key)));
        }
        if let Some(others) = &response.others {
            table.row(cells(others, 0, "(other keys)".to_owned()));
        }
        let unexplained = match total.history_estimated || total.bytes_estimated {
            true => "(missed by the sample, or compacted and not freed yet)",
            false => "(compacted, and not freed yet)",
        };
        for (bytes, name) in [
            (lease_bytes, "(leases)"),
            (response.unexplained_bytes, unexplained),
        ] {
            if bytes > 0 {
                let mut row = vec![size(bytes)];
                row.resize(7, "-".to_owned());
                row.push(name.to_owned());
                table.row(row);
            }
        }
        table
    }
}

fn marked(number: String, estimated: bool) -> String {
    if estimated {
        format!("~{number}")
    } else {
        number
    }
}

fn cells(usage: &PrefixUsage, unexplained_bytes: u64, name: String) -> Vec<String> {
    let current_bytes = usage
        .stored_bytes
        .saturating_sub(usage.history_bytes + unexplained_bytes);
    vec![
        marked(size(usage.stored_bytes), usage.stored_estimated),
        marked(size(current_bytes), usage.bytes_estimated),
        marked(size(usage.history_bytes), usage.history_estimated),
        usage.keys.to_string(),
        usage.versions.to_string(),
        marked(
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

/// Returns a line if the store refuses writes for lack of space, which may be the case below 100 % of the quota.
fn alarm(errors: &[String]) -> &'static str {
    match errors.iter().any(|error| error.contains("alarm:NOSPACE")) {
        true => "Alarm NOSPACE: the store is full, so puts are refused.\n",
        false => "",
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
    let freed = marked(size(total.history_bytes), total.history_estimated);
    out += &format!(
        " A compaction would free {freed}{}.\n",
        if total.key.is_empty() {
            ""
        } else {
            " of this prefix"
        }
    );
    if total.bytes_estimated || total.history_estimated {
        out += "Sizes with ~ are estimated from a sample, which can miss large values. --exact reads all of them.\n";
    }
    if quota > 0 && total.history_bytes > quota / 4 {
        out += "`stentorctl compaction now` discards the history of ALL keys, and `compaction 1h` all but an hour.\n";
    }
    out + &coverage::notes(response.coverage.as_ref())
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
            lease_bytes: 512,
            used_bytes: 5_632,
            quota_bytes: 5_632,
            coverage: Some(Coverage {
                members: vec![absent],
                is_relay: false,
            }),
            ..Default::default()
        };
        let text = Printer {
            format: Format::Simple,
            hex: false,
        }
        .top(&response, &[]);
        let expected = r#"   SIZE  CURRENT   HISTORY  KEYS  VERSIONS  WRITES/S  WATCHERS  PREFIX
5.5 KiB   ~3 KiB  ~1.5 KiB     2         3      ~1.5        0+  (total)
 ~2 KiB   ~512 B  ~1.5 KiB     2         3      ~1.5        0+  "/a\x1b/"
  2 KiB    2 KiB       0 B     2         3       1.5         0  (other keys)
  512 B        -         -     -         -         -         -  (leases)
  1 KiB        -         -     -         -         -         -  (missed by the sample, or compacted and not freed yet)

The store uses 5.5 KiB of its quota of 5.5 KiB (100 %). A compaction would free ~1.5 KiB.
Sizes with ~ are estimated from a sample, which can miss large values. --exact reads all of them.
`stentorctl compaction now` discards the history of ALL keys, and `compaction 1h` all but an hour.
The watchers of member c are missing: no response.
"#;
        assert_eq!(String::from_utf8(text).unwrap(), expected);
    }
}
