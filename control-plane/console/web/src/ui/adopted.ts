// CodeMirror and xterm write their rules into <style> elements, which the content security policy forbids.
// They are handed an element that keeps its text in a constructed style sheet instead. Markup cannot make one of those
// say anything: only a script can set `textContent`.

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

  // xterm writes 24-bit colours into the attribute `style`, which is forbidden too. The property is not.
  HTMLSpanElement.prototype.setAttribute = function (name, value) {
    if (name === "style") this.style.cssText = value;
    else Element.prototype.setAttribute.call(this, name, value);
  };
}
