//! A store on disk, with a watcher that resumes after a restart: it writes one invoice for each order, however often the
//! program is stopped or killed.
//!
//! ```text
//! cargo run -p stentor-watch --example resume -- data order tea milk
//! cargo run -p stentor-watch --example resume -- data bill
//! ```

use std::path::Path;

use stentor_watch::txn::put;
use stentor_watch::{KeyRange, Result, Revision, WatchableStore};

/// Key of the revision up to which all orders have an invoice.
const POSITION: &str = "/billing/position";

/// Places orders, all in one revision.
pub(crate) fn order(directory: &Path, items: &[&str]) -> Result<()> {
    let store = WatchableStore::open(directory)?;
    let orders = items.iter().map(|item| put(format!("/orders/{item}"), "1"));
    store.txn().then_all(orders).commit()?;
    Ok(())
}

/// Returns the revision up to which all orders have an invoice. It is zero on the first run.
fn saved_position(store: &WatchableStore) -> Result<Revision> {
    let Some(pair) = store.get(POSITION)? else {
        return Ok(Revision::ZERO);
    };
    let number = pair.value_str().and_then(|text| text.parse().ok());
    Ok(number.and_then(Revision::new).unwrap_or(Revision::ZERO))
}

/// Writes the invoices that are missing, and returns them.
pub(crate) fn bill(directory: &Path) -> Result<Vec<String>> {
    let store = WatchableStore::open(directory)?;
    let mut position = saved_position(&store)?;

    // A service would leave out `until_now`, and wait for further orders.
    let mut orders = store
        .watch(KeyRange::prefix("/orders/"))
        .after(position)
        .until_now();

    let mut invoices = Vec::new();
    let mut unsaved = Vec::new();
    while let Some(event) = orders.blocking_next() {
        let event = event?;
        if event.is_put() {
            let order = event.kv().key().escape_ascii();
            let invoice = format!("/invoices/{}{order}", event.revision());
            unsaved.push(put(&invoice, event.kv().value()));
            invoices.push(invoice);
        }

        // Once a revision is complete, its invoices and the position are saved together, so a crash can't separate them.
        if orders.position() >= event.revision() {
            position = orders.position();
            store
                .txn()
                .then_all(unsaved.drain(..))
                .then(put(POSITION, position.to_string()))
                .commit()?;
        }
    }

    // Older history is no longer needed.
    if !invoices.is_empty() {
        store.compact(position)?;
    }
    Ok(invoices)
}

#[allow(dead_code, reason = "a test includes this file for the rest of it")]
fn main() -> Result<()> {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let arguments: Vec<_> = arguments.iter().map(String::as_str).collect();

    match arguments.as_slice() {
        [directory, "order", items @ ..] => order(directory.as_ref(), items)?,
        [directory, "bill"] => {
            for invoice in bill(directory.as_ref())? {
                println!("{invoice}");
            }
        }
        _ => eprintln!("usage: resume DIRECTORY order ITEM... | resume DIRECTORY bill"),
    }
    Ok(())
}
