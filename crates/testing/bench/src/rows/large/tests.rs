use clap::Parser;
use stentor_harness::programs;

use super::*;
use crate::load::block_on;
use crate::origin::Origin;

fn options(line: &str) -> Result<LargeOptions> {
    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        options: LargeOptions,
    }
    let options = Cli::try_parse_from(format!("large {line}").split(' '))?.options;
    options.check()?;
    Ok(options)
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "reads /proc")]
fn every_step_runs_and_measures_its_goals() {
    let options = options("--server a --keys 1k,2k --swap-rate 300 --swap-seconds 1").unwrap();
    let subject = ServerArgs {
        server: Some(programs::stentor().into()),
        ..ServerArgs::default()
    };
    let driver = BenchDriver::new(subject.clone(), PeerArgs::default(), Size::Tiny).unwrap();
    let options = LargeOptions {
        subject,
        ctl: Some(programs::stentorctl().into()),
        ..options
    };
    let large = Large {
        options: &options,
        report: RefCell::default(),
    };

    let outcome = block_on(async { Ok(driver.measure(&large).await) }).unwrap();
    assert_eq!(outcome.failures, [""; 0]);

    let report = large.report.into_inner();
    for goal in report::GOALS {
        let value = report.sizes[1]
            .figures
            .get(goal.0)
            .or(report.swaps.get(goal.0));
        assert!(value.is_some_and(f64::is_finite), "{}: {value:?}", goal.0);
    }

    assert_eq!(report.tables(&options).len(), 4);
    assert_eq!(report.periods.len(), 4);
    let summary = report.summary(&options, &Origin::default()).unwrap();
    assert!(summary.starts_with("| Keys | 1k | 2k |"));
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "reads /proc")]
fn swaps_run_on_a_running_server() {
    let test = async {
        let target = Target::start(programs::stentor(), Setup::Single, programs::stentor()).await?;
        let address = target.endpoint().address;
        let pid = target.server()?.pid().unwrap();
        let line = format!(
            "swaps --endpoint {address} --pid {pid} --keys 1k --swap-rate 100 --swap-seconds 1"
        );
        run(&options(&line)?, Size::Tiny).await
    };
    block_on(test).unwrap();
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "reads /proc")]
fn impossible_runs_are_refused_at_once() {
    for (line, wanted) in [
        ("--server a --keys 4M,1M", "must ascend"),
        ("--server a --keys 4G", "such as 500k"),
        ("--server a --keys 0", "1k to 99M"),
        ("--server a --keys 99M --value-bytes 1000000", "GB are free"),
        ("backup swaps --server a --docs b", "--docs needs the steps"),
        ("--endpoint 127.0.0.1:1 --pid 1", "only the step `swaps`"),
    ] {
        let error = options(line).err().unwrap().to_string();
        assert!(error.contains(wanted), "{line}: {error}");
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "reads /proc")]
fn the_guide_can_be_written_without_the_swaps() {
    let options = options("member backup restart delete --server a --keys 1k --docs b").unwrap();
    assert!(!options.includes(LargeStep::Swaps));
}
