// CodeMirror and xterm create <style> elements, which the content security policy forbids. They get a custom
// element backed by a constructed style sheet instead. Injected markup cannot exploit it, because only
// scripts can set `textContent`.

class AdoptedStyle extends HTMLElement {
  readonly #sheet = new CSSStyleSheet();

  override set textContent(rules: string) {
    this.#sheet.replaceSync(rules);
  }

  connectedCallback() {
    document.adoptedStyleSheets = [...document.adoptedStyleSheets, this.#sheet];
  }

  disconnectedCallback() {
    document.adoptedStyleSheets = document.adoptedStyleSheets.filter((sheet) => sheet !== this.#sheet);
  }
}

export function adoptStyles() {
  customElements.define("adopted-style", AdoptedStyle);
  const create = document.createElement.bind(document);
  document.createElement = (tag: string, options?: ElementCreationOptions) =>
    tag === "style" ? new AdoptedStyle() : create(tag, options);

  // xterm sets 24-bit colors through the `style` attribute, which is also forbidden. The property is allowed.
  HTMLSpanElement.prototype.setAttribute = function (name, value) {
    if (name === "style") this.style.cssText = value;
    else Element.prototype.setAttribute.call(this, name, value);
  };
}
