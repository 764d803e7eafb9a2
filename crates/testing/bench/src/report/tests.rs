use super::*;
use crate::compare::Outcome;
use crate::figures::{Figures, Unit};
use crate::machine::{Machine, Origin};
use crate::workload::Workload;

fn put_1(rate: f64, spread: Option<[f64; 2]>) -> Figures {
    let mut figures = Figures::default();
    figures.push("puts per second", Unit::PerSecond, rate);
    figures.push("put p50", Unit::Micros, 250.0);
    figures.0[0].spread = spread;
    figures
}

fn get(cost: f64) -> Figures {
    let mut figures = Figures::default();
    figures.push("server CPU per get", Unit::Micros, cost);
    figures
}

fn scale(rate: f64) -> Figures {
    let mut figures = Figures::default();
    for clients in [1, 10] {
        figures.point("puts per second", "clients", clients, Unit::PerSecond, rate * clients as f64);
    }
    figures
}

fn record() -> Record {
    let outcomes = vec![
        Outcome::new(Workload::Put1, put_1(4_000.0, Some([3_900.0, 4_100.0])), Some(put_1(2_000.0, None))),
        Outcome {
            command: "the command".into(),
            ..Outcome::new(Workload::PutScale, scale(3_000.0), Some(scale(1_000.0)))
        },
        Outcome::new(Workload::Get, get(30.0), Some(get(120.0))),
        Outcome::failed(Workload::Page, "it broke\nbadly".into()),
    ];
    let of_day = |outcome| Outcome { origin: origin("2026-01-02", "abc"), ..outcome };
    Record { outcomes: outcomes.into_iter().map(of_day).collect() }
}

fn origin(date: &str, commit: &str) -> Origin {
    Origin {
        machine: Machine { date: date.into(), cpus: 2, kernel: "Linux 6".into(), ..Machine::default() },
        stentor: "Stentor".into(),
        commit: Some(commit.into()),
        etcd: Some("etcd 3.7.3".into()),
    }
}

#[test]
fn the_summary_compares_each_goal() {
    let text = summary(&record().outcomes, true);
    let line = |name: &str| text.lines().find(|line| line.contains(name)).unwrap().to_owned();
    assert!(line("puts per second").contains("better") && line("puts per second").contains("2.000"), "{text}");
    assert!(line("put p50").contains("WORSE"), "an equal figure is not better: {text}");
    assert!(line("pages per second").contains("not measured"), "{text}");
    assert!(text.ends_with("better than etcd: 2; worse: 1; not compared: 3"), "{text}");
    assert!(line("put p50").contains("MISSED") && line("puts per second").contains("reached"), "{text}");
    let small = summary(&record().outcomes, false);
    assert!(!small.contains("MISSED") && small.contains("not at this size"), "{small}");
    assert!(table(&record().outcomes[0]).contains("4000/s (3900/s to 4100/s)"));
    assert!(table(&record().outcomes[3]).contains("it broke"));
}

#[test]
fn documents_contain_all_results_and_keep_surrounding_text() {
    let directory = tempfile::tempdir().unwrap();
    let (document, charts) = (directory.path().join("b.md"), directory.path().join("b"));
    std::fs::write(&document, "by hand").unwrap();
    assert!(
        write_documents(&record(), &document, &charts).is_err(),
        "the document has no markers for the generated part"
    );
    assert!(!charts.exists() && std::fs::read_to_string(&document).unwrap() == "by hand");
    std::fs::write(&document, format!("before\n\n{BEGIN}\nold\n{END}\n\nafter\n")).unwrap();
    std::fs::create_dir(&charts).unwrap();
    std::fs::write(charts.join("old.svg"), "").unwrap();
    for _ in 0..2 {
        write_documents(&record(), &document, &charts).unwrap();
        let text = std::fs::read_to_string(&document).unwrap();
        assert!(text.starts_with("before\n\n") && text.ends_with("\n\nafter\n") && !text.contains("old"), "{text}");
        assert!(text.contains("](b/headline.svg)"), "{text}");
        assert!(text.contains("| server CPU time | Stentor | etcd 3.7.3 | ratio | row |"), "{text}");
        assert!(text.contains("| Linearizable get | 30.000 us | 120 us | 0.25 | `get` |"), "{text}");
        assert!(!text.contains("`page`") && !text.contains("`put-1`"), "not measured, or not in the overview: {text}");
        assert_eq!(text.matches("2026-01-02: 2 CPUs").count(), 1, "{text}");
    }
    let headline = std::fs::read_to_string(charts.join("headline.svg")).unwrap();
    assert!(headline.contains(">Linearizable get<") && headline.contains(">0.25<"), "{headline}");
    let all = std::fs::read_to_string(charts.join("results.md")).unwrap();
    assert!(all.contains("| `put-1` | puts per second | 4000/s (3900/s to 4100/s) | 2000/s | 2.000 |"), "{all}");
    assert!(all.contains("reached | 2026-01-02, abc |") && all.contains("](put-scale-puts-per-second.svg)"), "{all}");
    assert!(all.contains("```text\nthe command\n```"), "{all}");
    assert!(all.contains("| puts per second, 10 clients | 30000/s | 10000/s | 3.000 |"), "{all}");
    assert!(all.contains("not measured: it broke\n"), "{all}");
    let svg = std::fs::read_to_string(charts.join("put-scale-puts-per-second.svg")).unwrap();
    assert_eq!(svg.matches("<polyline").count(), 2);
    assert!(!charts.join("old.svg").exists());
}

#[test]
fn records_are_loaded_and_merged() {
    let directory = tempfile::tempdir().unwrap();
    let paths = ["a.json", "b.json"].map(|name| directory.path().join(name));
    record().save(&paths[0]).unwrap();
    let page = Outcome::new(Workload::Page, put_1(1.0, None), None);
    let later = Record { outcomes: vec![Outcome { origin: origin("2026-02-03", "def"), ..page }] };
    later.save(&paths[1]).unwrap();
    let merged = Record::load(&paths).unwrap();
    let failed: Vec<_> = merged.outcomes.iter().map(|o| (o.workload.as_str(), o.failure.is_some())).collect();
    assert_eq!(failed, [("put-1", false), ("put-scale", false), ("get", false), ("page", false)]);
    assert_eq!(merged.outcomes[1].stentor, record().outcomes[1].stentor, "curves too");
    let measured: Vec<_> = merged.outcomes.iter().map(|outcome| outcome.origin.brief()).collect();
    assert_eq!(
        measured,
        ["2026-01-02, abc", "2026-01-02, abc", "2026-01-02, abc", "2026-02-03, def"],
        "each says when it was measured"
    );
    assert!(Record::load(&[] as &[&Path]).is_err());
}
