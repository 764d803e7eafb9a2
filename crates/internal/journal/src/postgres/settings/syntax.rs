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
    let url = text
        .strip_prefix("postgres://")
        .or_else(|| text.strip_prefix("postgresql://"));

    let mut parameters = Parameters::default();
    match url {
        Some(url) => parameters.add_url(url)?,
        None => parameters.add_pairs(text)?,
    }
    Ok(parameters.list)
}

#[derive(Default)]
struct Parameters {
    list: Vec<Parameter>,
    /// True once the remaining text could be the tail of a password with an unescaped separator.
    may_be_in_password: bool,
}

impl Parameters {
    fn add(&mut self, keyword: &str, value: String) {
        self.list.push(Parameter {
            keyword: keyword.to_owned(),
            value,
            may_be_secret: self.may_be_in_password,
        });
    }

    /// Adds an explicit `keyword=value` pair. Any keyword after a password is treated as possibly secret.
    fn add_named(&mut self, keyword: &str, value: String) {
        self.add(keyword, value);
        self.may_be_in_password |= keyword.ends_with("password");
    }

    /// Adds the parts of a URL without its scheme: `user:password@host:port,host:port/database?query`.
    fn add_url(&mut self, url: &str) -> Result<(), SettingsError> {
        // A password may contain `@`, so the credentials end at the last one before the path.
        let before_path = url.split('/').next().unwrap_or(url);
        let (credentials, rest) = match before_path.rfind('@') {
            Some(at) => (&url[..at], &url[at + 1..]),
            None => ("", url),
        };
        let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));

        let (location, query) = rest.split_once('?').unwrap_or((rest, ""));
        if location.contains('@') {
            return Err(SettingsError::Syntax(
                "write `/` in a password as %2F, and `@` in a database's name as %40",
            ));
        }
        let (addresses, database) = location.split_once('/').unwrap_or((location, ""));
        let (hosts, ports) = split_addresses(addresses)?;

        let parts = [
            ("user", user),
            ("password", password),
            ("host", &hosts),
            ("port", &ports),
            ("dbname", database),
        ];
        for (keyword, value) in parts {
            if !value.is_empty() {
                self.add(keyword, percent_decode(value)?);
            }
        }
        self.add_query(query)
    }

    fn add_query(&mut self, query: &str) -> Result<(), SettingsError> {
        // With an `@` in it, the query may be the rest of a password that contains `/` and `?`.
        self.may_be_in_password = query.contains('@');

        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let (keyword, value) = pair
                .split_once('=')
                .ok_or(SettingsError::Syntax("a parameter has no `=`"))?;
            match (&*percent_decode(keyword)?, value) {
                // JDBC's spelling, which libpq accepts too.
                ("ssl", "true") => self.add("sslmode", "require".to_owned()),
                (keyword, value) => self.add_named(keyword, percent_decode(value)?),
            }
        }
        Ok(())
    }

    fn add_pairs(&mut self, mut text: &str) -> Result<(), SettingsError> {
        while !text.is_empty() {
            let (keyword, rest) = take_keyword(text)?;
            let (value, rest) = take_value(rest.trim_start())?;
            self.add_named(keyword, value);
            text = rest.trim_start();
        }
        Ok(())
    }
}

/// Returns the keyword at the start of a pair, and the text after the `=`.
fn take_keyword(text: &str) -> Result<(&str, &str), SettingsError> {
    match text.split_once('=') {
        Some((keyword, rest)) if is_keyword(keyword.trim_end()) => Ok((keyword.trim_end(), rest)),
        _ => Err(SettingsError::Syntax(
            "expected postgres://USER@HOST/DATABASE, or keyword=value pairs",
        )),
    }
}

fn is_keyword(word: &str) -> bool {
    !word.is_empty() && word.chars().all(|c| c.is_ascii_alphabetic() || c == '_')
}

/// Returns the value at the start of the text, which may be in single quotes, and the text after it.
fn take_value(text: &str) -> Result<(String, &str), SettingsError> {
    if let Some(quoted) = text.strip_prefix('\'') {
        let (value, rest) = unescape_until(quoted, |c| c == '\'');
        let rest = rest.ok_or(SettingsError::Syntax("a quotation mark isn't closed"))?;
        Ok((value, rest))
    } else {
        let (value, rest) = unescape_until(text, char::is_whitespace);
        Ok((value, rest.unwrap_or_default()))
    }
}

/// Converts the addresses of a URL to the values of `host` and `port`: `a:1,b:2` to `a,b` and `1,2`.
fn split_addresses(addresses: &str) -> Result<(String, String), SettingsError> {
    let mut hosts = Vec::new();
    let mut ports = Vec::new();
    for address in addresses.split(',') {
        let (host, port) = split_address(address)?;
        hosts.push(host);
        ports.push(port);
    }
    Ok((hosts.join(","), ports.join(",")))
}

/// Splits `host:port` or `[IPv6]:port`. The port may be missing.
fn split_address(address: &str) -> Result<(&str, &str), SettingsError> {
    let Some(bracketed) = address.strip_prefix('[') else {
        return Ok(address.split_once(':').unwrap_or((address, "")));
    };

    if let Some((host, port)) = bracketed.split_once("]:") {
        Ok((host, port))
    } else if let Some(host) = bracketed.strip_suffix(']') {
        Ok((host, ""))
    } else {
        Err(SettingsError::Syntax(
            "an IPv6 address must look like [::1] or [::1]:5432",
        ))
    }
}

fn percent_decode(text: &str) -> Result<String, SettingsError> {
    // The decoder would pass a malformed escape through unchanged.
    let is_well_formed = text.split('%').skip(1).all(starts_with_hex_byte);
    match percent_decode_str(text).decode_utf8() {
        Ok(decoded) if is_well_formed => Ok(decoded.into_owned()),
        _ => Err(SettingsError::Syntax("write `%` in a URL as %25")),
    }
}

fn starts_with_hex_byte(text: &str) -> bool {
    match text.as_bytes() {
        [high, low, ..] => high.is_ascii_hexdigit() && low.is_ascii_hexdigit(),
        _ => false,
    }
}

/// Unescapes `text` up to the first unescaped separator. Also returns the text after that separator, if one was found.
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
        .find_map(|line| password_in(line, wanted))
}

/// Returns the fifth field of a line, if each of the first four is the wanted one or `*`.
fn password_in(mut line: &str, wanted: [&str; 4]) -> Option<String> {
    for wanted in wanted {
        let (field, rest) = unescape_until(line, |c| c == ':');
        // Look for the wildcard in the raw line, since an escaped `\*` is a literal asterisk.
        if !line.starts_with("*:") && field != wanted {
            return None;
        }
        line = rest?;
    }

    let (password, _) = unescape_until(line, |c| c == ':');
    Some(password)
}
