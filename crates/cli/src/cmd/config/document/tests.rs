use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

const PREFIX: &[u8] = b"/app/";

fn values(pairs: &[(&str, &str)]) -> Values {
    let owned = |text: &str| Bytes::copy_from_slice(text.as_bytes());
    pairs
        .iter()
        .map(|(name, value)| (owned(name), owned(value)))
        .collect()
}

/// Returns bytes that are made of the pieces to which YAML gives a meaning.
fn awkward_bytes(random: &mut StdRng) -> Bytes {
    #[rustfmt::skip]
    const PIECES: [&str; 48] = [
        "a", "b", "no", "007", "é", "👩‍💻", " ", " ", "  ", "\t", "\n", "\n", "\n", "\r\n", "\r", "\0", "\x1b", "\x7f", "\u{85}",
        "\u{a0}", "\u{2028}", "\u{feff}", "\u{10ffff}", ":", ": ", "#", " #", "-", "- ", "---", "=", "?", "|", ">", "'", "\"",
        "\\", "&", "*", "!", "%", "{", "]", ",", "~", "<<", "/", "/app/",
    ];

    let mut bytes = Vec::new();
    for _ in 0..random.random_range(0..8) {
        match random.random_range(0..60) {
            0 => bytes.push(random.random()),
            1 => bytes.extend([b'x'; 1_100]),
            _ => bytes.extend(PIECES[random.random_range(0..PIECES.len())].bytes()),
        }
    }
    bytes.into()
}

#[test]
fn any_names_and_values_come_back_however_the_file_is_saved() {
    let random = &mut StdRng::seed_from_u64(stentor_harness::settings::seed(1));
    for _ in 0..3_000 {
        let original: Values = (0..random.random_range(0..4))
            .map(|_| (awkward_bytes(random), awkward_bytes(random)))
            .collect();

        let text = write(&original, PREFIX);
        let trimmed: Vec<_> = text.lines().map(str::trim_end).collect();
        for saved in [
            &text,
            &text.replace('\n', "\r\n"),
            &trimmed.join("\n"),
            &format!("{text}\n\n"),
        ] {
            assert_eq!(parse(saved, PREFIX).as_ref(), Ok(&original), "{saved}");
        }
    }
}

#[test]
fn ordinary_values_are_easy_to_read() {
    let mut original = values(&[
        ("db/host", "10.0.0.1:5432"),
        ("empty", ""),
        ("limits", r#"{"max": 10}"#),
        ("motd", "Hello,\n\n  world\n"),
        ("windows", "one\r\n two\r\n"),
    ]);
    original.insert("key".into(), Bytes::from_static(b"\xff\x00"));

    let expected = r#"db/host: 10.0.0.1:5432
empty: ""
key: !!binary |
  /wA=
limits: '{"max": 10}'
motd: |
  Hello,

    world
windows: "one\r\n\
  \ two\r\n"
"#;
    assert_eq!(write(&original, PREFIX), expected);
}

#[test]
fn values_stay_as_they_were_typed() {
    let typed = [
        "no",
        "1.10",
        "007",
        "1e3",
        "0x1F",
        "~",
        "null",
        "2027-01-01",
        "12:30",
        "-5",
        ".inf",
    ];
    for value in typed {
        let expected = values(&[(value, value)]);
        assert_eq!(parse(&format!("{value}: {value}"), PREFIX), Ok(expected));
    }

    let json = parse("{\n\t\"version\": 1.10,\n\t\"on\": true\n}", PREFIX);
    assert_eq!(json, Ok(values(&[("version", "1.10"), ("on", "true")])));
}

#[test]
fn what_yaml_would_change_is_refused_with_its_line() {
    let refused = [
        ("color: #fff", "#"),
        ("color:", "is missing"),
        ("border: 1px #ccc", "would end before the #"),
        ("b = \"x: y\"", "not `name = value`"),
        ("db:\n  host: x", "a mapping or a list"),
        ("hosts: [a, b]", "a mapping or a list"),
        ("password: !secret", "begins with !"),
        ("password: &secret x", "begins with &"),
        ("a: 2", "has a value already"),
        ("/app/b: 2", "the key /app//app/b"),
        ("b: !!binary ???", "isn't base64"),
        ("b: c: d", "needs quotes"),
        ("--- {b: 2}", "a second document"),
    ];
    for (second_line, problem) in refused {
        let error = parse(&format!("a: 1\n{second_line}\n"), PREFIX).unwrap_err();
        assert!(
            error.line == 2 && error.problem.contains(problem),
            "{second_line}: {error}"
        );
    }

    for text in ["", "# only a comment\n", "---\n", "a=1\nb=2\n", "- a\n"] {
        assert!(parse(text, PREFIX).is_err(), "{text:?}");
    }
}
