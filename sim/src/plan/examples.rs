//! The plans that `kauri-sim plan --example` prints, so that an installed program needs no source.

macro_rules! examples {
    ($($directory:literal / $name:literal,)*) => {
        &[$(($name, include_str!(concat!("../../", $directory, "/", $name, ".plan")))),*]
    };
}

/// Each name with its text. The first is the simplest.
pub const EXAMPLES: &[(&str, &str)] = examples! {
    "scenarios" / "leader-crash",
    "scenarios" / "bridge",
    "scenarios" / "power-loss-in-an-election",
    "scenarios" / "a-disk-that-lies",
    "scenarios" / "logins-without-a-controller",
    "scenarios" / "a-node-stays-down",
    "scenarios" / "three-processes",
    "experiments" / "disks-that-forget",
    "experiments" / "leaders-under-fire",
    "experiments" / "detector",
};

#[cfg(test)]
impl super::Plan {
    pub(super) fn example(name: &str) -> Self {
        EXAMPLES.iter().find(|example| example.0 == name).unwrap().1.parse().unwrap()
    }
}
