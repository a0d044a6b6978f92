//! Selects planted bugs by name, to see whether the simulator finds them.

use kauri_core::mutants::Mutant;

/// No planted bug has this name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("there is no planted bug \"{0}\"; there are: {known}", known = names().join(", "))]
pub struct UnknownMutant(pub String);

fn find(name: &str) -> Option<Mutant> {
    Mutant::ALL.iter().copied().find(|mutant| mutant.name() == name)
}

/// Plants a bug into every core of this process, from now on.
pub fn plant(name: &str) -> Result<(), UnknownMutant> {
    find(name).map(Mutant::plant).ok_or_else(|| UnknownMutant(name.to_owned()))
}

/// Whether a bug shows only if runs are repeated.
pub fn is_about_determinism(name: &str) -> bool {
    find(name).is_some_and(Mutant::is_about_determinism)
}

/// A description of the planted bug.
pub fn says(name: &str) -> &'static str {
    find(name).map_or("", Mutant::says)
}

/// All bugs that can be planted.
pub fn names() -> Vec<&'static str> {
    Mutant::ALL.iter().map(|mutant| mutant.name()).collect()
}
