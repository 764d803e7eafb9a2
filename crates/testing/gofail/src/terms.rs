//! Terms of a failpoint, in the format `term->term->...`.
//!
//! A term is an action with optional conditions in front: `3*` holds three times, `12.5%` at random. On each pass, the
//! first term whose conditions all hold takes effect.

use std::time::Duration;

use crate::Error;

/// Effect of passing a failpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Do nothing, and ignore later terms.
    Off,
    /// Log a line.
    Print,
    /// Block the thread.
    Sleep(Duration),
    /// Return this value to the caller.
    Return(String),
    /// End the process with this message.
    Panic(String),
}

/// Parsed terms and the state of their counters.
#[derive(Debug)]
pub(crate) struct Terms {
    text: String,
    chain: Vec<Term>,
    acted: u64,
}

#[derive(Debug)]
struct Term {
    conditions: Vec<Condition>,
    action: Action,
}

#[derive(Debug)]
enum Condition {
    /// Holds this many more times.
    Times(u64),
    /// Holds with this probability.
    Chance(f64),
}

impl Terms {
    /// Parses terms. The whole input must be consumed.
    pub(crate) fn parse(text: &str) -> Result<Terms, Error> {
        let mut parser = TermsParser::new(text.trim());
        let terms = parser.terms()?;
        if parser.rest.is_empty() {
            Ok(terms)
        } else {
            Err(parser.expected("-> or the end"))
        }
    }

    /// Parses `name=terms;name=terms`. The input may be empty.
    pub(crate) fn parse_named(text: &str) -> Result<Vec<(String, Terms)>, Error> {
        let mut parser = TermsParser::new(text.trim());
        let mut named = Vec::new();
        while !parser.rest.is_empty() {
            let name = parser.word();
            if name.is_empty() || !parser.take("=") {
                return Err(parser.expected("NAME="));
            }
            named.push((name.to_owned(), parser.terms()?));
            if !parser.take(";") && !parser.rest.is_empty() {
                return Err(parser.expected("->, ; or the end"));
            }
        }
        Ok(named)
    }

    /// The terms as they were written.
    pub(crate) fn text(&self) -> &str {
        &self.text
    }

    /// Number of times an action took effect.
    pub(crate) fn acted(&self) -> u64 {
        self.acted
    }

    /// Evaluates the terms for one pass. `random` returns numbers from 0 (inclusive) to 1 (exclusive).
    pub(crate) fn pass(&mut self, random: &mut dyn FnMut() -> f64) -> Option<Action> {
        for term in &mut self.chain {
            if term
                .conditions
                .iter_mut()
                .all(|condition| condition.holds(random))
            {
                self.acted += 1;
                return Some(term.action.clone());
            }
        }
        None
    }
}

impl Condition {
    /// Evaluates the condition once, and counts it.
    fn holds(&mut self, random: &mut dyn FnMut() -> f64) -> bool {
        match self {
            Condition::Times(0) => false,
            Condition::Times(left) => {
                *left -= 1;
                true
            }
            Condition::Chance(chance) => random() < *chance,
        }
    }
}

/// Type of an action's argument.
enum Value {
    Nothing,
    Text(String),
    Number(u64),
    Bool(bool),
}

/// A cursor over the input.
struct TermsParser<'a> {
    text: &'a str,
    rest: &'a str,
}

impl<'a> TermsParser<'a> {
    fn new(text: &'a str) -> TermsParser<'a> {
        TermsParser { text, rest: text }
    }

    fn terms(&mut self) -> Result<Terms, Error> {
        let begin = self.rest;
        let mut chain = vec![self.term()?];
        while self.take("->") {
            chain.push(self.term()?);
        }
        let text = begin[..begin.len() - self.rest.len()].to_owned();
        Ok(Terms {
            text,
            chain,
            acted: 0,
        })
    }

    fn term(&mut self) -> Result<Term, Error> {
        let mut conditions = Vec::new();
        while self.rest.starts_with(|c: char| c.is_ascii_digit()) {
            conditions.push(self.condition()?);
        }
        Ok(Term {
            conditions,
            action: self.action()?,
        })
    }

    fn condition(&mut self) -> Result<Condition, Error> {
        let number = self.run(|c| c.is_ascii_digit() || c == '.');
        if self.take("*") {
            return number
                .parse()
                .map(Condition::Times)
                .map_err(|_| self.expected("a whole number before *"));
        }
        let percent = number
            .parse::<f64>()
            .ok()
            .filter(|percent| *percent <= 100.0);
        if !self.take("%") {
            return Err(self.expected("* or %"));
        }
        percent
            .map(|percent| Condition::Chance(percent / 100.0))
            .ok_or_else(|| self.expected("0 to 100 before %"))
    }

    fn action(&mut self) -> Result<Action, Error> {
        let begin = self.rest;
        let name = self.run(|c| c.is_ascii_alphabetic());
        let value = self.value()?;
        Ok(match (name, value) {
            ("off", _) => Action::Off,
            ("print", _) => Action::Print,
            ("panic", value) => Action::Panic(value.into_text()),
            ("return", value) => Action::Return(value.into_text()),
            ("sleep", Value::Number(ms)) => Action::Sleep(Duration::from_millis(ms)),
            ("sleep", Value::Text(text)) => {
                let time = stentor_conventions::parse_duration(&text);
                Action::Sleep(time.map_err(|_| self.refuse(begin, "a time such as \"1s\""))?)
            }
            ("sleep", _) => return Err(self.refuse(begin, "sleep(MILLISECONDS) or sleep(\"1s\")")),
            _ => return Err(self.refuse(begin, "off, print, panic, return or sleep")),
        })
    }

    fn value(&mut self) -> Result<Value, Error> {
        if !self.take("(") {
            return Ok(Value::Nothing);
        }

        let value = if self.rest.starts_with('"') {
            Value::Text(self.quoted()?)
        } else if self.rest.starts_with(')') {
            Value::Nothing
        } else {
            self.literal()?
        };

        if self.take(")") {
            Ok(value)
        } else {
            Err(self.expected(")"))
        }
    }

    /// Parses a number, `true` or `false`.
    fn literal(&mut self) -> Result<Value, Error> {
        match self.run(|c| c.is_ascii_alphanumeric()) {
            "true" => Ok(Value::Bool(true)),
            "false" => Ok(Value::Bool(false)),
            number => number
                .parse()
                .map(Value::Number)
                .map_err(|_| self.expected("a number, \"text\", true or false")),
        }
    }

    /// Returns the character that a backslash followed by `escape` stands for.
    fn unescape(&self, escape: Option<char>) -> Result<char, Error> {
        match escape {
            Some('n') => Ok('\n'),
            Some('t') => Ok('\t'),
            Some(char @ ('"' | '\\')) => Ok(char),
            _ => Err(self.expected("a text whose escapes are \\\", \\\\, \\n and \\t")),
        }
    }

    /// Parses a quoted Go string. Supports the common escapes only.
    fn quoted(&mut self) -> Result<String, Error> {
        let mut text = String::new();
        let mut chars = self.rest.char_indices().skip(1);
        while let Some((at, char)) = chars.next() {
            match char {
                '"' => {
                    self.rest = &self.rest[at + 1..];
                    return Ok(text);
                }
                '\\' => {
                    let escape = chars.next().map(|(_, char)| char);
                    text.push(self.unescape(escape)?);
                }
                char => text.push(char),
            }
        }
        Err(self.expected("a text that ends"))
    }

    fn word(&mut self) -> &'a str {
        self.run(|c| c.is_ascii_alphanumeric() || c == '_')
    }

    /// Takes characters while the predicate holds.
    fn run(&mut self, is_such: impl Fn(char) -> bool) -> &'a str {
        let end = self.rest.find(|c| !is_such(c)).unwrap_or(self.rest.len());
        let (run, rest) = self.rest.split_at(end);
        self.rest = rest;
        run
    }

    fn take(&mut self, token: &str) -> bool {
        let rest = self.rest.strip_prefix(token);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    fn expected(&self, expected: &'static str) -> Error {
        self.refuse(self.rest, expected)
    }

    fn refuse(&self, rest: &str, expected: &'static str) -> Error {
        Error::Malformed {
            text: self.text.to_owned(),
            rest: rest.to_owned(),
            expected,
        }
    }
}

impl Value {
    fn into_text(self) -> String {
        match self {
            Value::Nothing => String::new(),
            Value::Text(text) => text,
            Value::Number(number) => number.to_string(),
            Value::Bool(bool) => bool.to_string(),
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    fn never() -> impl FnMut() -> f64 {
        || panic!("no chance was asked for")
    }

    /// Returns the actions of the first `count` passes.
    fn passes(text: &str, count: usize) -> Vec<Option<Action>> {
        let mut terms = Terms::parse(text).unwrap();
        (0..count).map(|_| terms.pass(&mut never())).collect()
    }

    #[test]
    fn every_action_is_parsed() {
        let second = Duration::from_secs(1);
        for (text, action) in [
            ("off", Action::Off),
            ("print", Action::Print),
            ("print()", Action::Print),
            ("panic", Action::Panic(String::new())),
            ("panic()", Action::Panic(String::new())),
            (r#"panic("because")"#, Action::Panic("because".into())),
            (r#"sleep("1s")"#, Action::Sleep(second)),
            ("sleep(1000)", Action::Sleep(second)),
            (r#"return("x")"#, Action::Return("x".into())),
            (
                r#"return("a\"b\\\n;->)")"#,
                Action::Return("a\"b\\\n;->)".into()),
            ),
            ("return(7)", Action::Return("7".into())),
            ("return(true)", Action::Return("true".into())),
            ("return", Action::Return(String::new())),
            (" panic\n", Action::Panic(String::new())),
        ] {
            assert_eq!(passes(text, 1), [Some(action)], "{text}");
        }
    }

    #[test]
    fn invalid_terms_are_refused() {
        for text in [
            "",
            " ",
            "explode",
            "break",
            "panics",
            "panic panic",
            "panic->",
            "->panic",
            "panic;panic",
            "sleep",
            "sleep()",
            "sleep(true)",
            "sleep(-1)",
            r#"sleep("soon")"#,
            r#"return("x"#,
            r#"return("x\q")"#,
            "return(x)",
            "return(1",
            "1panic",
            "1.5*panic",
            "101%panic",
            "1.2.3%panic",
            "99999999999999999999999*panic",
            "3*",
            "50%",
        ] {
            let error = Terms::parse(text).unwrap_err();
            assert!(
                matches!(&error, Error::Malformed { text: all, .. } if all == text.trim()),
                "{text}: {error}"
            );
        }
    }

    #[test]
    fn counters_run_out_and_chains_continue() {
        let print = Some(Action::Print);
        let off = Some(Action::Off);
        let value = Some(Action::Return("x".into()));
        assert_eq!(
            passes("2*print", 4),
            [print.clone(), print.clone(), None, None]
        );
        let chain = r#"1*off->2*return("x")->print"#;
        assert_eq!(
            passes(chain, 5),
            [off, value.clone(), value, print.clone(), print]
        );
        let mut terms = Terms::parse("2*off->1*print").unwrap();
        (0..9).for_each(|_| drop(terms.pass(&mut never())));
        assert_eq!((terms.acted(), terms.text()), (3, "2*off->1*print"));
    }

    /// Returns how many of 10,000 passes print.
    fn count(rng: &mut StdRng, text: &str) -> usize {
        let mut terms = Terms::parse(text).unwrap();
        (0..10_000)
            .filter(|_| terms.pass(&mut || rng.random()) == Some(Action::Print))
            .count()
    }

    #[test]
    fn probabilities_are_respected() {
        let rng = &mut StdRng::seed_from_u64(1);
        assert!((2_350..2_650).contains(&count(rng, "25%print")));
        assert!((550..700).contains(&count(rng, "6.25%print")));
        assert_eq!(count(rng, "0%print"), 0);
        assert_eq!(count(rng, "100%print"), 10_000);

        // The remaining cases fall through to the next term.
        assert!((4_800..5_200).contains(&count(rng, "50.0%off->print")));

        // A counter behind a probability counts only when that probability held.
        assert_eq!(count(rng, "50%3*print"), 3);
        assert!(count(rng, "10*50%print") < 10);
    }

    /// Returns the name of each failpoint with the text of its terms.
    fn read(text: &str) -> Result<Vec<(String, String)>, Error> {
        let named = Terms::parse_named(text)?.into_iter();
        Ok(named.map(|(name, terms)| (name, terms.text)).collect())
    }

    fn pair(name: &str, text: &str) -> (String, String) {
        (name.to_owned(), text.to_owned())
    }

    #[test]
    fn several_failpoints_are_parsed_at_once() {
        assert_eq!(read("").unwrap(), []);
        assert_eq!(read("a=panic").unwrap(), [pair("a", "panic")]);
        let two = r#"a=1*print->return("x;y=z");b=sleep(1);"#;
        assert_eq!(
            read(two).unwrap(),
            [
                pair("a", r#"1*print->return("x;y=z")"#),
                pair("b", "sleep(1)")
            ]
        );

        for text in [
            "a",
            "a=",
            "=panic",
            "a=panic,b=panic",
            "a=panic;;",
            ";",
            "a b=panic",
        ] {
            assert!(read(text).is_err(), "{text}");
        }
    }
}
