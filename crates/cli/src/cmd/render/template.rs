//! A template, and the functions through which it reads keys.

use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use minijinja::syntax::SyntaxConfig;
use minijinja::value::ValueKind;
use minijinja::{
    AutoEscape, Environment, Error, UndefinedBehavior, Value, context, escape_formatter,
};
use parking_lot::Mutex;
use stentor_conventions::text;

use super::filters::{self, invalid};
use super::source::Pairs;
use crate::failure::{CliFailure, Exit, Result, io_text};

pub(super) struct Template {
    environment: Environment<'static>,
    name: String,
    source: String,
    /// The prefixes that are followed. A template must not read other keys, which would always seem to be missing.
    prefixes: Vec<Bytes>,
}

impl Template {
    pub(super) fn load(path: &Path, prefixes: &[Bytes]) -> Result<Template> {
        let name = path.display().to_string();
        let source = text::read(path).map_err(|error| {
            CliFailure::new(Exit::Io, format!("can't read {name}: {}", io_text(&error)))
        })?;
        Template::compile(name, &source, prefixes)
    }

    fn compile(name: String, source: &str, prefixes: &[Bytes]) -> Result<Template> {
        let mut template = Template {
            environment: environment().map_err(CliFailure::error)?,
            name,
            source: source.replace("\r\n", "\n"),
            prefixes: prefixes.to_vec(),
        };

        let added = template
            .environment
            .add_template_owned(template.name.clone(), template.source.clone());
        added.map_err(|error| template.failure(&error, None))?;
        Ok(template)
    }

    pub(super) fn render(&self, pairs: Pairs) -> Result<String> {
        let keys = Arc::new(Keys {
            pairs,
            prefixes: self.prefixes.clone(),
            last_read: Mutex::default(),
        });
        let (for_key, for_keys) = (keys.clone(), keys.clone());
        let functions = context! {
            key => Value::from_function(move |key: &str, default: Option<Value>| for_key.one(key, default)),
            keys => Value::from_function(move |prefix: &str| for_keys.below(prefix)),
        };

        let template = self.environment.get_template(&self.name);
        template
            .and_then(|template| template.render(functions))
            .map_err(|error| self.failure(&error, keys.last_read.lock().as_deref()))
    }

    /// Describes an error with its line of the template. The engine's own report would show values, which may be secrets.
    fn failure(&self, error: &Error, last_read: Option<&str>) -> CliFailure {
        let number = error.line().unwrap_or(1);
        let line = self
            .source
            .lines()
            .nth(number.saturating_sub(1))
            .unwrap_or_default();
        let problem = match (error.kind(), error.detail()) {
            (minijinja::ErrorKind::UndefinedError, _) => {
                "a key or a variable doesn't exist. Read keys with key(\"/app/name\") or keys(\"/app/\"), and add \
                 `| default(...)` if one may be missing"
                    .to_owned()
            }
            (minijinja::ErrorKind::CannotUnpack, _) => {
                "to loop over names and values, write `for name, value in keys(...) | items`".to_owned()
            }
            (minijinja::ErrorKind::UnknownFilter | minijinja::ErrorKind::UnknownFunction, Some(detail)) => {
                format!("{detail}: see `render --help`")
            }
            (_, Some(detail)) => detail.to_owned(),
            (kind, None) => kind.to_string(),
        };

        let context = last_read
            .map(|key| format!(", after reading {key:?}"))
            .unwrap_or_default();
        CliFailure::input(format!(
            "{}, line {number}{context}: {problem}\n  {}",
            self.name,
            line.trim()
        ))
    }
}

fn environment() -> Result<Environment<'static>, Error> {
    let mut syntax = SyntaxConfig::builder();
    syntax.keep_trailing_newline(true);

    let mut environment = Environment::new();
    environment.set_syntax(syntax.build()?);
    environment.set_undefined_behavior(UndefinedBehavior::SemiStrict);
    environment.set_auto_escape_callback(|_| AutoEscape::None);
    environment.set_unknown_method_callback(minijinja_contrib::pycompat::unknown_method_callback);
    environment.set_formatter(|out, state, value| match value.kind() {
        ValueKind::Bytes => Err(filters::not_text()),
        // The engine would print Python's `True`, which hardly any format knows.
        ValueKind::Bool => Ok(write!(out, "{}", value.is_true())?),
        _ => escape_formatter(out, state, value),
    });

    filters::add_to(&mut environment);
    Ok(environment)
}

/// The keys at one revision.
struct Keys {
    pairs: Pairs,
    prefixes: Vec<Bytes>,
    /// The last argument of `key` or `keys`, for errors.
    last_read: Mutex<Option<String>>,
}

impl Keys {
    fn one(&self, key: &str, default: Option<Value>) -> Result<Value, Error> {
        self.begin_read(key)?;
        let value = self.pairs.get(key.as_bytes());
        Ok(value
            .map(|value| text_or_bytes(value))
            .or(default)
            .unwrap_or(Value::UNDEFINED))
    }

    fn below(&self, prefix: &str) -> Result<Value, Error> {
        self.begin_read(prefix)?;
        let prefix = prefix.as_bytes();

        let from_prefix = self
            .pairs
            .range::<[u8], _>((Bound::Included(prefix), Bound::Unbounded));
        Ok(Value::from_pairs(from_prefix.map_while(|(key, value)| {
            Some((
                text_or_bytes(key.strip_prefix(prefix)?),
                text_or_bytes(value),
            ))
        })))
    }

    /// Notes a read, and fails if its key or prefix isn't followed.
    fn begin_read(&self, key: &str) -> Result<(), Error> {
        *self.last_read.lock() = Some(key.to_owned());
        if self
            .prefixes
            .iter()
            .any(|prefix| key.as_bytes().starts_with(prefix))
        {
            return Ok(());
        }
        Err(invalid(format!(
            "{key:?} has none of the prefixes on the command line: write the whole key, or add its prefix there"
        )))
    }
}

fn text_or_bytes(bytes: &[u8]) -> Value {
    match str::from_utf8(bytes) {
        Ok(text) => text.into(),
        Err(_) => Value::from_bytes(bytes.to_vec()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render(source: &str) -> Result<String, String> {
        let pairs: [(&str, &[u8]); 6] = [
            ("/app/binary", b"\xff"),
            ("/app/hostile", b"'; {{ 1 + 1 }} \"\\ $(x)\n"),
            ("/app/json", br#"{"hosts": ["a", "b"]}"#),
            ("/app/servers/a", b"10.0.0.1:80"),
            ("/app/servers/b", b"a; } \"b\\"),
            ("/app/version", b"1.10"),
        ];
        let pairs = pairs.map(|(key, value)| (key.into(), value.into())).into();

        let template = Template::compile("t.html".to_owned(), source, &["/app/".into()]);
        template
            .and_then(|template| template.render(pairs))
            .map_err(|failure| failure.message.unwrap())
    }

    #[test]
    fn templates_read_keys_as_text() {
        for (source, expected) in [
            ("v{{ key('/app/version') }}\r\n", "v1.10\n"),
            ("{{ key('/app/missing') | default(7) }}", "7"),
            ("{{ key('/app/missing', 7) }}", "7"),
            ("{{ 'Off' | bool }} {{ 'yes' | bool }}", "false true"),
            ("a {% if true %}1{% endif %}\nb", "a 1\nb"),
            (
                "{% if key('/app/missing') %}on{% else %}off{% endif %}",
                "off",
            ),
            (
                "{% for name in keys('/app/servers/') -%}\n{{ name }}\n{% endfor %}",
                "a\nb\n",
            ),
            (
                "{% for name, _ in keys('/app/servers/').items() %}{{ name }}{% endfor %}",
                "ab",
            ),
            (
                "{{ (key('/app/json') | fromjson).hosts | join(',') }}",
                "a,b",
            ),
            ("{{ key('/app/binary') | b64encode }}", "/w=="),
            ("{{ key('/app/hostile') }}", "'; {{ 1 + 1 }} \"\\ $(x)\n"),
        ] {
            assert_eq!(render(source).as_deref(), Ok(expected), "{source}");
        }
    }

    #[test]
    fn filters_quote_values() {
        for (source, expected) in [
            (
                "{{ key('/app/hostile') | shell }}",
                "''\\''; {{ 1 + 1 }} \"\\ $(x)\n'",
            ),
            ("{{ key('/app/servers/b') | nginx }}", r#""a; } \"b\\""#),
            ("{{ key('/app/servers/b') | tojson }}", r#""a; } \"b\\""#),
            ("{{ 80 | nginx }}", r#""80""#),
        ] {
            assert_eq!(render(source).as_deref(), Ok(expected), "{source}");
        }
    }

    #[test]
    fn mistakes_are_errors_with_their_line() {
        for (second_line, problem) in [
            ("{{ key('/app/missing') }}", "doesn't exist"),
            ("{{ key('/app/missing') | shell }}", "doesn't exist"),
            ("{{ key('version') | default(1) }}", "none of the prefixes"),
            (
                "{% for name in keys('/other/') %}{% endfor %}",
                "none of the prefixes",
            ),
            (
                "{{ key('/app/missing') | tojson }}",
                "after reading \"/app/missing\"",
            ),
            ("{{ [key('/app/missing'), 1] | join }}", "doesn't exist"),
            ("{{ key('/app/version') | bool }}", "neither true nor false"),
            (
                "{% for name, value in keys('/app/') %}{% endfor %}",
                "| items`",
            ),
            ("{{ key('/app/binary') }}", "isn't text"),
            ("{{ key('/app/binary') | shell }}", "isn't text"),
            ("{{ key('/app/hostile') | nginx }}", "can't be quoted"),
            ("{{ key('/app/hostile') | fromjson }}", "isn't JSON"),
            ("{% include '/etc/passwd' %}", "include"),
        ] {
            let message = render(&format!("first\n{second_line}")).unwrap_err();
            let is_described = message.starts_with("t.html, line 2") && message.contains(problem);
            assert!(is_described && message.ends_with(second_line), "{message}");
        }
    }
}
