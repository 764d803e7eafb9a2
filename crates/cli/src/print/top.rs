//! Formats the prefixes that fill the store.

use stentor_proto::introspectionpb::{PrefixUsage, TopResponse};

use super::{Format, Printer, line, message, wire};
use crate::go;
use crate::json::{Json, Object};
use crate::table::Table;

impl Printer {
    pub(crate) fn top(&self, response: &TopResponse) -> Vec<u8> {
        match self.format {
            Format::Json => line(json(response)),
            Format::Protobuf => wire(response),
            Format::Table => self.usage_rows(response).to_string().into_bytes(),
            Format::Simple | Format::Fields => self.usage_rows(response).plain(&[5]).into_bytes(),
        }
    }

    fn usage_rows(&self, response: &TopResponse) -> Table {
        let mut table = Table::new(&["bytes", "keys", "versions", "writes/s", "watchers", "prefix"]);
        if let Some(total) = &response.total {
            let name = if total.key.is_empty() { String::new() } else { format!(" of {}", self.key(&total.key)) };
            table.row(cells(total, format!("(total{name})")));
        }
        for usage in &response.rows {
            table.row(cells(usage, self.key(&usage.key)));
        }
        table
    }
}

fn cells(usage: &PrefixUsage, name: String) -> Vec<String> {
    let marked = |number: String, estimated| if estimated { format!("~{number}") } else { number };
    vec![
        marked(go::bytes(usage.bytes), usage.bytes_estimated),
        usage.keys.to_string(),
        marked(usage.versions.to_string(), usage.versions_estimated),
        marked(format!("{:.1}", usage.writes_per_minute as f64 / 60.0), usage.writes_estimated),
        usage.watchers.to_string(),
        name,
    ]
}

fn json(response: &TopResponse) -> Object {
    message::answer(response.header.as_ref())
        .with_some("total", response.total.as_ref().map_or(Json::Null, usage_json))
        .with("rows", Json::List(response.rows.iter().map(usage_json).collect()))
        .with("refresh_ms", Json::Uint(response.refresh_ms))
}

fn usage_json(usage: &PrefixUsage) -> Json {
    Object::default()
        .with("key", Json::base64(&usage.key))
        .with("is_prefix", Json::Bool(usage.is_prefix))
        .with("keys", Json::Uint(usage.keys))
        .with("bytes", Json::Uint(usage.bytes))
        .with_some("bytes_estimated", Json::Bool(usage.bytes_estimated))
        .with("versions", Json::Uint(usage.versions))
        .with_some("versions_estimated", Json::Bool(usage.versions_estimated))
        .with("writes_per_minute", Json::Uint(usage.writes_per_minute))
        .with_some("writes_estimated", Json::Bool(usage.writes_estimated))
        .with("watchers", Json::Uint(usage.watchers))
        .into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn estimates_are_marked_and_keys_are_escaped() {
        let exact = PrefixUsage { keys: 2, bytes: 2_000, versions: 3, writes_per_minute: 90, ..Default::default() };
        let sampled = PrefixUsage {
            key: "/a\x1b/".into(),
            bytes_estimated: true,
            versions_estimated: true,
            writes_estimated: true,
            ..exact.clone()
        };
        let response = TopResponse { total: Some(exact), rows: vec![sampled], ..Default::default() };
        let text = Printer { format: Format::Simple, hex: false }.top(&response);
        let expected = r#"  BYTES  KEYS  VERSIONS  WRITES/S  WATCHERS  PREFIX
 2.0 kB     2         3       1.5         0  (total)
~2.0 kB     2        ~3      ~1.5         0  "/a\x1b/"
"#;
        assert_eq!(String::from_utf8(text).unwrap(), expected);
    }
}
