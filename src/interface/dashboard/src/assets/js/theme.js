// The theme switch. This is a blocking script, so that a stored theme applies before the first paint.
"use strict";

{
  const THEMES = ["system", "light", "dark"];
  const root = document.documentElement;
  const stored = localStorage.getItem("peer-theme");
  root.dataset.theme = THEMES.includes(stored) ? stored : "system";

  // Charts are drawn on a canvas, so they must be redrawn with the new colours.
  const announceChange = () => dispatchEvent(new Event("themechange"));
  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", announceChange);

  addEventListener("DOMContentLoaded", () => {
    const button = document.getElementById("theme");
    const updateLabel = () => (button.textContent = `Theme: ${root.dataset.theme}`);
    updateLabel();
    button.addEventListener("click", () => {
      root.dataset.theme = THEMES[(THEMES.indexOf(root.dataset.theme) + 1) % THEMES.length];
      localStorage.setItem("peer-theme", root.dataset.theme);
      updateLabel();
      announceChange();
    });
  });
}
