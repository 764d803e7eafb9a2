//! Formats JSON like Go.

use serde::Serialize;
pub(crate) use stentor_proto::serialize::{base64, is_empty};

/// Formats a value as one line.
pub(crate) fn line(value: impl Serialize) -> String {
    let Ok(mut text) = serde_json::to_string(&value) else {
        unreachable!("all output has strings as its keys")
    };

    // Go also escapes these, which can only occur within strings.
    for special in ['<', '>', '&', '\u{2028}', '\u{2029}'] {
        if text.contains(special) {
            text = text.replace(special, &format!("\\u{:04x}", special as u32));
        }
    }
    text + "\n"
}

#[cfg(test)]
mod tests {
    use stentor_proto::etcdserverpb::response_op::Response;
    use stentor_proto::etcdserverpb::{PutResponse, ResponseOp};
    use stentor_proto::mvccpb::KeyValue;

    use super::*;

    #[test]
    fn json_fields_keep_their_order_and_omit_empty_values() {
        let pair = KeyValue {
            key: "a".into(),
            version: 2,
            lease: -1,
            ..Default::default()
        };
        let put = PutResponse {
            header: Some(Default::default()),
            prev_kv: Some(pair),
        };
        let expected = r#"{"Response":{"response_put":{"header":{},"prev_kv":{"key":"YQ==","version":2,"lease":-1}}}}"#;
        assert_eq!(
            line(ResponseOp {
                response: Some(Response::ResponsePut(put))
            })
            .trim_end(),
            expected
        );
    }

    #[test]
    fn strings_are_escaped_as_go_does() {
        assert_eq!(
            line("a<b>&\"\\\n\u{1}\u{2028}é").trim_end(),
            r#""a\u003cb\u003e\u0026\"\\\n\u0001\u2028é""#
        );
    }
}
