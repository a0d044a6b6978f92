//! The HTML timeline of a run.

use kauri_sim::{
    cluster,
    plan::Plan,
    report::page::{KINDS, Window, page},
    time::Span,
};

#[test]
fn page_embeds_the_run_and_escapes_script_end_tags() {
    let plan = Plan::draw(1).ending_at(Span::seconds(8), Span::ZERO);
    let (outcome, events) = cluster::record(&plan, KINDS);
    let page = page(&plan, &outcome, &events, Window::of(&outcome));
    assert!(!page.contains("/*RUN*/"));
    assert_eq!(page.matches("</script>").count(), 1);
    for part in ["states:[{", "leaders:[{", "commits:[{", "messages:[{", "serving"] {
        assert!(page.contains(part), "{part}");
    }
}
