// Makes the copy button of a ```console block copy only the commands, without their prompts and their output.
"use strict";

(() => {
  // A prompt such as `c-1$` or `$`, and the spaces that align the commands.
  const PROMPT = /^[\w-]*\$ +/;

  function commandsOf(session) {
    const lines = [];
    let isContinued = false;
    for (const line of session.split("\n")) {
      if (isContinued) {
        lines.push(line);
      } else if (PROMPT.test(line)) {
        lines.push(line.replace(PROMPT, ""));
      } else {
        continue;
      }
      isContinued = line.endsWith("\\");
    }
    return lines.join("\n");
  }

  // mdBook has no hook for this. Its button calls this global function, so test_manual.py notices if a new version does not.
  const textOf = window.playground_text;
  window.playground_text = (block, hidden) => {
    const text = textOf(block, hidden);
    return block.querySelector("code.language-console") ? commandsOf(text) : text;
  };
})();
