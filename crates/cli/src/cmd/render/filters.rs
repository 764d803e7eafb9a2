//! The filters that templates have besides the engine's own.

use std::borrow::Cow;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use minijinja::value::{Rest, Serde, ValueKind, ValueOrKwargs};
use minijinja::{Environment, Error, ErrorKind, State, Value};

pub(super) fn add_to(environment: &mut Environment<'_>) {
    environment.add_filter("shell", shell);
    environment.add_filter("nginx", nginx);
    environment.add_filter("fromjson", fromjson);
    environment.add_filter("b64encode", b64encode);
    environment.add_filter("bool", boolean);

    // These would turn a missing key into `null`, or into nothing.
    let lenient = [
        ("tojson", Value::from_function(minijinja::filters::tojson)),
        ("join", Value::from_function(minijinja::filters::join)),
    ];
    for (name, filter) in lenient {
        environment.add_filter(
            name,
            move |state: &mut State<'_, '_>, arguments: Rest<ValueOrKwargs>| {
                let arguments: Vec<Value> = arguments.0.into_iter().map(Value::from).collect();
                if arguments.iter().any(has_undefined) {
                    return Err(ErrorKind::UndefinedError.into());
                }
                filter.call(state, &arguments)
            },
        );
    }
}

/// Returns whether a value or one of its parts is undefined.
fn has_undefined(value: &Value) -> bool {
    let mut parts = value.try_iter().into_iter().flatten();
    match value.kind() {
        ValueKind::Undefined => true,
        ValueKind::Seq => parts.any(|item| has_undefined(&item)),
        ValueKind::Map => {
            parts.any(|key| value.get_item(&key).is_ok_and(|item| has_undefined(&item)))
        }
        _ => false,
    }
}

/// Reads a flag. The engine's own filter takes the text `false` for true.
fn boolean(value: &Value) -> Result<bool, Error> {
    match &*text_of(value)?.trim().to_lowercase() {
        "true" | "yes" | "on" | "1" => Ok(true),
        "false" | "no" | "off" | "0" => Ok(false),
        _ => Err(invalid("a value is neither true nor false")),
    }
}

/// Quotes a value as one word of a POSIX shell.
fn shell(value: &Value) -> Result<String, Error> {
    let text = text_of(value)?;
    if text.contains('\0') {
        return Err(invalid(
            "a value with a NUL character can't be quoted for a shell",
        ));
    }
    Ok(format!("'{}'", text.replace('\'', r"'\''")))
}

/// Quotes a value as one argument of a directive of nginx.
fn nginx(value: &Value) -> Result<String, Error> {
    let text = text_of(value)?;
    // nginx expands variables even within quotes, and a line end could begin another header of a response.
    if text.contains(|c: char| c == '$' || c.is_control()) {
        return Err(invalid(
            "a value with a $ or a control character can't be quoted for nginx",
        ));
    }
    Ok(format!(
        "\"{}\"",
        text.replace('\\', r"\\").replace('"', "\\\"")
    ))
}

fn fromjson(value: &Value) -> Result<Value, Error> {
    let parsed: serde_json::Value = serde_json::from_str(&text_of(value)?)
        .map_err(|error| invalid(format!("a value isn't JSON: {error}")))?;
    Ok(Serde(parsed).into())
}

fn b64encode(value: &Value) -> Result<String, Error> {
    Ok(match value.as_bytes() {
        Some(bytes) => BASE64_STANDARD.encode(bytes),
        None => BASE64_STANDARD.encode(&*text_of(value)?),
    })
}

fn text_of(value: &Value) -> Result<Cow<'_, str>, Error> {
    match value.kind() {
        ValueKind::Undefined => Err(ErrorKind::UndefinedError.into()),
        ValueKind::Bytes => Err(not_text()),
        _ => Ok(value
            .as_str()
            .map_or_else(|| value.to_string().into(), Cow::from)),
    }
}

pub(super) fn not_text() -> Error {
    invalid("a key or a value isn't text: add `| b64encode`")
}

pub(super) fn invalid(problem: impl Into<Cow<'static, str>>) -> Error {
    Error::new(ErrorKind::InvalidOperation, problem)
}
