//! The cluster in two lines, and a problem in a third.

use super::{
    super::{model::Model, units},
    FrameContext, Tone,
    grid::{GAP, put_right},
    put,
};
use crate::commands::services::stats;
use ratatui::{
    buffer::Buffer,
    layout::Rect,
    style::{Modifier, Style},
};

/// The height of the header, in lines.
pub(super) fn lines(model: &Model) -> u16 {
    2 + u16::from(problem_line(model).is_some())
}

pub(super) fn draw(buffer: &mut Buffer, area: Rect, model: &Model, context: &FrameContext) {
    let row = |index: u16| Rect { y: area.y + index, height: 1, ..area }.intersection(area);
    draw_members(buffer, row(0), model, context);
    draw_totals(buffer, row(1), model, context);
    if let Some((text, tone)) = problem_line(model) {
        put(buffer, row(2), &text, context.palette.style(tone));
    }
}

/// The cluster's name and health, and its members by state; the time on the right.
fn draw_members(buffer: &mut Buffer, row: Rect, model: &Model, context: &FrameContext) {
    let status = &model.status;
    let palette = context.palette;
    let clock = clock(context.now);
    put_right(buffer, row, &clock, palette.style(Tone::Dim));
    let (health, tone) =
        stats::verdict(stats::is_degraded(status, model.stats.as_ref()), model.stats.is_some());
    let mut spans = vec![
        (status.cluster_id.clone(), Style::new().add_modifier(Modifier::BOLD)),
        (health.to_owned(), palette.style(tone)),
        (format!("{} alive", status.alive), Style::new()),
    ];
    for (count, state, tone) in [
        (status.suspect, "suspect", Tone::Warn),
        (status.down, "down", Tone::Bad),
        (status.left, "left", Tone::Dim),
    ] {
        if count > 0 {
            spans.push((format!("{count} {state}"), palette.style(tone)));
        }
    }
    let end = row.right().saturating_sub(u16::try_from(clock.len()).unwrap_or(0) + GAP);
    let mut x = row.x;
    for (text, style) in spans {
        let (span_end, _) = buffer.set_stringn(x, row.y, text, usize::from(end.saturating_sub(x)), style);
        x = span_end + GAP;
    }
}

/// The totals over all nodes; the connected node on the right.
fn draw_totals(buffer: &mut Buffer, row: Rect, model: &Model, context: &FrameContext) {
    let totals = model.totals();
    let calls = units::rate(totals.calls);
    let errors = units::rate(totals.errors);
    let text =
        format!("{calls} calls/s  {errors} errors/s  {}/s gossip sent", units::bytes(totals.gossip_sent));
    put(buffer, row, &text, Style::new());
    let mut viewpoint = format!("seen by {}", model.status.node_id);
    if context.is_live {
        viewpoint.push_str(&format!(", {}", context.interval_text));
    }
    let text_width = u16::try_from(text.len()).unwrap_or(u16::MAX).saturating_add(GAP).min(row.width);
    let rest = Rect { x: row.x + text_width, width: row.width - text_width, ..row };
    put_right(buffer, rest, &viewpoint, context.palette.style(Tone::Dim));
}

/// The third line, if there is one: why the view is out of date, or else the first problem of the cluster.
fn problem_line(model: &Model) -> Option<(String, Tone)> {
    if let Some(error) = model.query_error() {
        return Some((format!("Not up to date: {error}"), Tone::Bad));
    }
    let problems = model.problems();
    let (first, others) = problems.split_first()?;
    let text = if others.is_empty() { first.clone() } else { format!("(1 of {}) {first}", others.len() + 1) };
    Some((text, Tone::Warn))
}

/// `17:45:03Z`
fn clock(now: i64) -> String {
    let of_day = now.rem_euclid(86_400);
    format!("{:02}:{:02}:{:02}Z", of_day / 3_600, of_day / 60 % 60, of_day % 60)
}
