//! The failpoints of a program, by name.

use std::collections::BTreeMap;

use crate::terms::Terms;
use crate::{Error, Failpoint};

/// The failpoints of a program, by name.
#[derive(Debug)]
pub struct Registry(BTreeMap<&'static str, Failpoint>);

impl Registry {
    /// Collects the failpoints of several crates. Their names must be unique.
    pub fn new(lists: &[&[&'static str]]) -> Registry {
        Registry(
            lists
                .iter()
                .copied()
                .flatten()
                .map(|name| (*name, Failpoint::new(name)))
                .collect(),
        )
    }

    /// Sets failpoints from `name=terms;name=terms`. On an error, none is set.
    ///
    /// # Errors
    /// [`Error::Malformed`], [`Error::Unknown`].
    pub fn set_all(&self, text: &str) -> Result<(), Error> {
        let named = Terms::parse_named(text)?;
        let points = named
            .into_iter()
            .map(|(name, terms)| Ok((self.point(&name)?, terms)));
        for (point, terms) in points.collect::<Result<Vec<_>, Error>>()? {
            point.set(Some(terms));
        }
        Ok(())
    }

    /// Sets the terms of a failpoint and resets its counter.
    ///
    /// # Errors
    /// [`Error::Unknown`], [`Error::Malformed`].
    pub fn set(&self, name: &str, terms: &str) -> Result<(), Error> {
        let point = self.point(name)?;
        point.set(Some(Terms::parse(terms)?));
        Ok(())
    }

    /// Removes the terms of a failpoint.
    ///
    /// # Errors
    /// [`Error::Unknown`].
    pub fn clear(&self, name: &str) -> Result<(), Error> {
        self.point(name)?.set(None);
        Ok(())
    }

    /// Returns the terms of a failpoint, and how often they acted.
    ///
    /// # Errors
    /// [`Error::Unknown`], [`Error::Unset`].
    pub fn terms(&self, name: &str) -> Result<(String, u64), Error> {
        self.point(name)?
            .terms()
            .ok_or_else(|| Error::Unset(name.to_owned()))
    }

    /// Returns a line `name=terms` for each failpoint, sorted by name.
    pub fn list(&self) -> String {
        let mut list = String::new();
        for point in self.0.values() {
            let (terms, _) = point.terms().unwrap_or_default();
            list += &format!("{}={terms}\n", point.name());
        }
        list
    }

    /// Returns a failpoint.
    ///
    /// # Errors
    /// [`Error::Unknown`].
    pub fn point(&self, name: &str) -> Result<&Failpoint, Error> {
        self.0
            .get(name)
            .ok_or_else(|| Error::Unknown(name.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failpoints_are_set_by_name() {
        let registry = Registry::new(&[&["b", "a"], &["c"]]);
        assert_eq!(registry.list(), "a=\nb=\nc=\n");

        registry.set_all("b=1*panic;c=sleep(5)").unwrap();
        registry.set("a", "off").unwrap();
        assert_eq!(registry.list(), "a=off\nb=1*panic\nc=sleep(5)\n");
        registry.point("a").unwrap().hit();
        assert_eq!(registry.terms("a"), Ok(("off".to_owned(), 1)));

        // An error in one part sets nothing.
        assert_eq!(
            registry.set_all("a=print;z=off"),
            Err(Error::Unknown("z".into()))
        );
        assert!(
            registry.set_all("a=print;b=explode").is_err() && registry.set("a", "explode").is_err()
        );
        assert_eq!(registry.set("z", "off"), Err(Error::Unknown("z".into())));

        registry.clear("b").unwrap();
        registry.clear("b").unwrap();
        assert_eq!(registry.list(), "a=off\nb=\nc=sleep(5)\n");
        assert_eq!(registry.terms("b"), Err(Error::Unset("b".into())));
        assert_eq!(registry.clear("z"), Err(Error::Unknown("z".into())));
        assert_eq!(registry.terms("z"), Err(Error::Unknown("z".into())));
    }
}
