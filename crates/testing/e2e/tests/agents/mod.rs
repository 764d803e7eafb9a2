//! The agents of `docs/guides/agents.md` have exactly the store's tasks after each kind of fault.

mod agent;
mod clusters;
mod faults;
mod fleet;
mod proxy;
mod resets;
mod store;
mod users;

use agent::Agent;

const ALL: &[Agent] = &[
    Agent::Rust,
    Agent::Shell,
    Agent::Python,
    Agent::PythonPackage,
    Agent::GoPackage,
    Agent::GoClientv3,
    Agent::Browser,
];

/// The agents that read stentorctl's variables. The page can't log in, and its certificates are up to the browser.
const PROGRAMS: &[Agent] = &[
    Agent::Rust,
    Agent::Shell,
    Agent::Python,
    Agent::PythonPackage,
    Agent::GoPackage,
    Agent::GoClientv3,
];

/// The agents that use `/watch`.
const OVER_HTTP: &[Agent] = &[Agent::Python, Agent::GoPackage, Agent::Browser];
