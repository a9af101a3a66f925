// Settings for lint.sh.
const { configs } = require("@eslint/js");
const { browser, node } = require("globals");

module.exports = [
  configs.recommended,
  { languageOptions: { globals: { ...browser, ...node } } },
  // The files of the page are joined into one module, and use each other's names.
  { files: ["node/src/gateway/ui/*.js"], rules: { "no-undef": "off", "no-unused-vars": "off" } },
  { files: ["scripts/e2e/**/*.js"], languageOptions: { sourceType: "script" } },
];
