//! Catches panics, so that they are reported as failures of their run.
//!
//! Invariant: panics outside [`catch`] behave as usual. Catches nest: one wraps the run, and one each node's turn.

use std::{
    cell::RefCell,
    panic::{self, AssertUnwindSafe},
    sync::Once,
};

thread_local! {
    /// `Some` while this thread is inside [`catch`].
    static MESSAGE: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Calls `may_panic`, and returns the panic message as the error.
pub(crate) fn catch<R>(may_panic: impl FnOnce() -> R) -> Result<R, String> {
    install_hook();
    let outer = MESSAGE.replace(Some(String::new()));
    let result = panic::catch_unwind(AssertUnwindSafe(may_panic));
    let message = MESSAGE.replace(outer);
    result.map_err(|_| message.expect("the panic message stays set during catch"))
}

fn install_hook() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let printing = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            let kept = MESSAGE.with_borrow_mut(|message| {
                let Some(message) = message else { return false };
                *message = info.to_string().replace('\n', " ");
                true
            });
            if !kept {
                printing(info);
            }
        }));
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn catch_returns_the_panic_message_and_can_be_reused() {
        let message = catch(|| panic!("the log is {}", "gone")).unwrap_err();
        assert!(message.contains("the log is gone") && message.contains("panic.rs"), "{message}");
        assert_eq!(catch(|| 7), Ok(7));
    }

    #[test]
    fn catches_can_be_nested() {
        let message = catch(|| {
            catch(|| panic!("a node")).unwrap_err();
            panic!("a client");
        });
        assert!(message.unwrap_err().contains("a client"));
    }
}
