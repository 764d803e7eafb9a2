use super::*;

fn diff(old: impl AsRef<[u8]>, new: impl AsRef<[u8]>) -> Vec<String> {
    let show = |line| match line {
        DiffLine::Removed(text) => format!("-{text}"),
        DiffLine::Added(text) => format!("+{text}"),
        DiffLine::Context(text) => format!(" {text}"),
        DiffLine::Note(text) => format!("@{text}"),
    };
    compare(old.as_ref(), new.as_ref())
        .into_iter()
        .map(show)
        .collect()
}

#[test]
fn json_is_compared_by_path_regardless_of_order() {
    let old = r#"{"pool": {"size": 10, "idle": 2}, "a.b": null, "port": 80}"#;
    let new = r#"{"port":"80","pool":{"idle":2,"size":1},"tls":{"on":true}}"#;
    let expected = [
        r#"-."a.b": null"#,
        "-.pool.size: 10",
        "+.pool.size: 1",
        "-.port: 80",
        r#"+.port: "80""#,
        r#"+.tls: {"on":true}"#,
    ];
    assert_eq!(diff(old, new), expected);
}

#[test]
fn an_insertion_into_a_list_is_a_single_change() {
    assert_eq!(diff("[1, 2, 3]", "[0, 1, 2, 3]"), ["+.[0]: 0"]);
    assert_eq!(
        diff(r#"[1, {"a": 1, "b": 2}, 3]"#, r#"[1, {"a": 1, "b": 5}]"#),
        ["-.[1].b: 2", "+.[1].b: 5", "-.[2]: 3"]
    );
}

#[test]
fn yaml_is_compared_by_path() {
    let old = "hosts:\n  - a\n  - b\ncountry: no\nscript: |\n  one\n  two\n";
    let new = "country: se\nhosts: [a]\nscript: |\n  one\n  three\n";
    let expected = [
        r#"-.country: "no""#,
        r#"+.country: "se""#,
        r#"-.hosts[1]: "b""#,
        "@text of .script",
        " one",
        "-two",
        "+three",
    ];
    assert_eq!(diff(old, new), expected);
}

#[test]
fn broken_json_and_changed_comments_are_compared_by_line() {
    assert_eq!(
        diff(r#"{"a": 1}"#, r#"{"a": 2,}"#),
        [r#"-{"a": 1}"#, r#"+{"a": 2,}"#]
    );
    assert_eq!(
        diff("a: 1 # old", "a: 1 # new"),
        ["-a: 1 # old", "+a: 1 # new"]
    );
}

#[test]
fn deeply_nested_documents_are_compared_by_line() {
    for (open, close) in [("[", "]"), ("- ", "")] {
        let nested = |value| format!("{}{value}{}", open.repeat(10_000), close.repeat(10_000));
        assert_eq!(
            diff(nested(1), nested(2)),
            [format!("-{}", nested(1)), format!("+{}", nested(2))]
        );
    }
}

#[test]
fn text_has_context_and_line_numbers() {
    assert_eq!(
        diff("a\nb\nc\nd\ne\nf\ng", "a\nb\nc\nD\ne\nf\ng"),
        ["@line 2", " b", " c", "-d", "+D", " e", " f"]
    );
    assert_eq!(diff("", "a\nb\n"), ["+a", "+b"]);
    assert_eq!(diff("a", "a\n"), ["@final newline added"]);
    assert_eq!(diff("a\n", "a\r\n"), ["-a", "+a\r"]);
    assert_eq!(diff("a", "a"), [""; 0]);
}

#[test]
fn binary_data_is_shown_from_the_first_difference() {
    let expected = [
        "-binary data of length 5, at offset 4: 01",
        "+binary data of length 6, at offset 4: ff 02",
    ];
    assert_eq!(diff(b"k8s\0\x01", b"k8s\0\xff\x02"), expected);
    assert_eq!(
        diff("", [0; 17]),
        [format!(
            "+binary data of length 17, at offset 0:{} ...",
            " 00".repeat(16)
        )]
    );
    assert_eq!(diff([0], [0]), [""; 0]);
}
