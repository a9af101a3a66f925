"""Runs a program in a terminal (tmux), and renders its screen as a web page for screenshots."""

import html
import re
import shlex
import subprocess
import uuid

# The terminal's colours 1 to 7; 0 is the background.
COLOURS = ["#15191f", "#ff7b72", "#5cc795", "#eab04a", "#8ab4f8", "#c79bf0", "#67c7d1", "#dde3ea"]
PAGE = """<!doctype html><meta charset="utf-8"><style>
body {{ margin: 0; background: #0b0d10; display: inline-block }}
pre {{ margin: 14px; padding: 14px 18px; border-radius: 10px; background: #15191f; color: #dde3ea; font: 14px/1.35 {font}, monospace; font-variant-ligatures: none }}
</style><pre>{text}</pre>"""


class Terminal:
    """Runs `command` in a separate terminal until the `with` block ends."""

    def __init__(self, command, columns, lines):
        self.name = f"p2p-{uuid.uuid4().hex}"
        self.tmux("-f", "/dev/null", "new-session", "-d", "-x", str(columns), "-y", str(lines), shlex.join(command))

    def tmux(self, *arguments):
        return subprocess.run(["tmux", "-L", self.name, *arguments], check=True, capture_output=True, text=True).stdout

    def text(self):
        return self.tmux("capture-pane", "-p")

    def page(self, font="JetBrains Mono"):
        return PAGE.format(font=font, text=marked_up(self.tmux("capture-pane", "-e", "-p").rstrip("\n")))

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.tmux("kill-server")


def marked_up(text):
    """Converts text with tmux's escape codes to HTML: bold, dim, underlined, reversed, and a colour."""
    style, out = {}, []
    for part in re.split(r"(\x1b\[[\d;]*m)", text):
        codes = re.fullmatch(r"\x1b\[([\d;]*)m", part)
        if not codes:
            if part:
                out.append(f'<span style="{css(style)}">{html.escape(part)}</span>')
            continue
        codes = [int(code or 0) for code in codes[1].split(";")]
        if codes[:2] == [38, 5]:
            style["colour"] = COLOURS[codes[2] % 8]
            continue
        for code in codes:
            if code == 0:
                style.clear()
            elif code == 39:
                style.pop("colour", None)
            elif 30 <= code <= 37:
                style["colour"] = COLOURS[code - 30]
            elif code in (1, 2, 4, 7):
                style[code] = True
    return "".join(out)


def css(style):
    colour = style.get("colour", "inherit")
    rules = [f"color: {colour}"]
    if 7 in style:
        rules = [f"color: {COLOURS[0]}; background: {COLOURS[7] if colour == 'inherit' else colour}"]
    rules += ["font-weight: bold"] * (1 in style) + ["opacity: .6"] * (2 in style) + ["text-decoration: underline"] * (4 in style)
    return "; ".join(rules)
