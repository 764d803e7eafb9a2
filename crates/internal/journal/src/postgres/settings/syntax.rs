//! Splits connection strings and password files, as libpq does.
//!
//! A password with a stray separator spills into the parts after it, so errors never quote a value.

use percent_encoding::percent_decode_str;

use super::SettingsError;

/// A keyword of a connection string and its value.
pub(super) struct Parameter {
    pub(super) keyword: String,
    pub(super) value: String,
    /// Whether the keyword could be a part of a password.
    pub(super) may_be_secret: bool,
}

/// Returns the parameters of a URL or of `keyword=value` pairs, in their order.
pub(super) fn split(text: &str) -> Result<Vec<Parameter>, SettingsError> {
    let text = text.trim();
    let mut found = Parameters::default();
    match text
        .strip_prefix("postgres://")
        .or_else(|| text.strip_prefix("postgresql://"))
    {
        Some(url) => found.add_url(url)?,
        None => found.add_pairs(text)?,
    }
    Ok(found.all)
}

#[derive(Default)]
struct Parameters {
    all: Vec<Parameter>,
    may_be_in_password: bool,
}

impl Parameters {
    fn add(&mut self, keyword: &str, value: String) {
        self.all.push(Parameter {
            keyword: keyword.to_owned(),
            value,
            may_be_secret: self.may_be_in_password,
        });
    }

    fn add_named(&mut self, keyword: &str, value: String) {
        self.add(keyword, value);
        self.may_be_in_password |= keyword.ends_with("password");
    }

    fn add_url(&mut self, url: &str) -> Result<(), SettingsError> {
        let before_path = url.split('/').next().unwrap_or(url);
        let (credentials, rest) = before_path
            .rfind('@')
            .map_or(("", url), |at| (&url[..at], &url[at + 1..]));
        let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
        let (location, query) = rest.split_once('?').unwrap_or((rest, ""));
        if location.contains('@') {
            return Err(SettingsError::Syntax(
                "write `/` in a password as %2F, and `@` in a database's name as %40",
            ));
        }
        let (addresses, database) = location.split_once('/').unwrap_or((location, ""));
        let mut hosts = Vec::new();
        let mut ports = Vec::new();
        for address in addresses.split(',') {
            let (host, port) = split_address(address)?;
            hosts.push(host);
            ports.push(port);
        }
        let hosts = hosts.join(",");
        let ports = ports.join(",");
        let parts = [
            ("user", user),
            ("password", password),
            ("host", &hosts),
            ("port", &ports),
            ("dbname", database),
        ];
        for (keyword, value) in parts {
            if !value.is_empty() {
                self.add(keyword, decode(value)?);
            }
        }
        self.may_be_in_password = query.contains('@');
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let (keyword, value) = pair
                .split_once('=')
                .ok_or(SettingsError::Syntax("a parameter has no `=`"))?;
            match (&*decode(keyword)?, value) {
                // JDBC's spelling, which libpq accepts too.
                ("ssl", "true") => self.add("sslmode", "require".to_owned()),
                (keyword, value) => self.add_named(keyword, decode(value)?),
            }
        }
        Ok(())
    }

    fn add_pairs(&mut self, mut text: &str) -> Result<(), SettingsError> {
        let is_keyword = |word: &str| {
            !word.is_empty() && word.chars().all(|c| c.is_ascii_alphabetic() || c == '_')
        };
        while !text.is_empty() {
            let pair = text
                .split_once('=')
                .filter(|(keyword, _)| is_keyword(keyword.trim_end()));
            let (keyword, rest) = pair.ok_or(SettingsError::Syntax(
                "expected postgres://USER@HOST/DATABASE, or keyword=value pairs",
            ))?;
            let rest = rest.trim_start();
            let (value, rest) = match rest.strip_prefix('\'') {
                Some(quoted) => match unescape_until(quoted, |c| c == '\'') {
                    (value, Some(rest)) => (value, Some(rest)),
                    (_, None) => {
                        return Err(SettingsError::Syntax("a quotation mark isn't closed"));
                    }
                },
                None => unescape_until(rest, char::is_whitespace),
            };
            self.add_named(keyword.trim_end(), value);
            text = rest.unwrap_or_default().trim_start();
        }
        Ok(())
    }
}

/// Splits `host:port` or `[IPv6]:port`. The port may be missing.
fn split_address(address: &str) -> Result<(&str, &str), SettingsError> {
    let Some(bracketed) = address.strip_prefix('[') else {
        return Ok(address.split_once(':').unwrap_or((address, "")));
    };
    let parts = bracketed
        .split_once("]:")
        .or_else(|| Some((bracketed.strip_suffix(']')?, "")));
    parts.ok_or(SettingsError::Syntax(
        "an IPv6 address must look like [::1] or [::1]:5432",
    ))
}

fn decode(text: &str) -> Result<String, SettingsError> {
    let is_code = |rest: &str| {
        rest.get(..2)
            .is_some_and(|code| code.bytes().all(|digit| digit.is_ascii_hexdigit()))
    };
    match percent_decode_str(text).decode_utf8() {
        Ok(decoded) if text.split('%').skip(1).all(is_code) => Ok(decoded.into_owned()),
        _ => Err(SettingsError::Syntax("write `%` in a URL as %25")),
    }
}

/// Returns the text before the first separator that no backslash escapes, and if there is one, the text after it.
fn unescape_until(text: &str, is_separator: fn(char) -> bool) -> (String, Option<&str>) {
    let mut value = String::new();
    let mut chars = text.chars();
    while let Some(next) = chars.next() {
        match next {
            '\\' => value.push(chars.next().unwrap_or('\\')),
            _ if is_separator(next) => return (value, Some(chars.as_str())),
            _ => value.push(next),
        }
    }
    (value, None)
}

/// Returns the password in the first line of a password file that matches host, port, database and user.
pub(super) fn find_password(file: &str, wanted: [&str; 4]) -> Option<String> {
    file.lines()
        .filter(|line| !line.starts_with('#'))
        .find_map(|mut line| {
            for wanted in wanted {
                let (field, rest) = unescape_until(line, |c| c == ':');
                if !line.starts_with("*:") && field != wanted {
                    return None;
                }
                line = rest?;
            }
            Some(unescape_until(line, |c| c == ':').0)
        })
}
