// Tells invisible characters that belong to a text, like the joiner in an emoji, from those that may deceive a reader.

/** Characters that have no shape, or that change how their neighbours are shown. */
const INVISIBLE = /[[\p{Cc}\p{Zl}\p{Zp}\p{Default_Ignorable_Code_Point}\ufff9-\ufffb]--[\t\n]]/v;

/** Characters that look like the ordinary space. */
export const OTHER_SPACE = /[[\p{Zs}\u2800]--[ ]]/v;

/** @param {string} names of scripts, with spaces between them */
function lettersOf(names) {
  const scripts = names.replace(/\w+ ?/g, (name) => String.raw`\p{sc=${name.trim()}}`);
  return String.raw`[[[${scripts}]&&[\p{L}\p{M}]]--\p{Default_Ignorable_Code_Point}]`;
}

const RIGHT_TO_LEFT = lettersOf("Arab Hebr Syrc Thaa Nkoo Adlm");
/** Scripts that spell words with joiners or selectors, or that separate words with a space of no width. */
const SHAPED = `[${RIGHT_TO_LEFT}${lettersOf("Deva Beng Guru Gujr Orya Taml Telu Knda Mlym Sinh Tibt Mong Thai Laoo Khmr Mymr")}]`;

/** Where a value may have invisible characters. */
const USUAL_IN_VALUES = [
  /\p{RGI_Emoji_Tag_Sequence}/v.source,
  /(?<=\p{Extended_Pictographic}[\ufe0f\p{Emoji_Modifier}]?)\u200d(?=\p{Extended_Pictographic})/v.source,
  /(?<=[#*0-9])\ufe0f(?=\u20e3)/v.source,
  /(?<=[[\p{Extended_Pictographic}\p{S}\p{Ideographic}]--\p{ASCII}])\p{Variation_Selector}/v.source,
  String.raw`(?<=${SHAPED}\p{Mn}{0,2})(?<!\p{Variation_Selector})[\u180e\u200b-\u200d\p{Variation_Selector}]`,
  String.raw`[\u200c\u200d](?=${SHAPED})`,
  String.raw`(?<=${RIGHT_TO_LEFT}\p{P}?)[\u200e\u200f\u061c]|[\u200e\u200f\u061c](?=${RIGHT_TO_LEFT})`,
];

/** Two keys must not look alike, so they may have such characters only where these change the look, as domain names may. */
const USUAL_IN_KEYS = [
  /(?=[\p{Extended_Pictographic}#*0-9])\p{RGI_Emoji}/v.source,
  // After the virama of an Indic script.
  /(?<=[\u094d\u09cd\u0a4d\u0acd\u0b4d\u0bcd\u0c4d\u0ccd\u0d4d\u0dca])[\u200c\u200d]/v.source,
  // Between Arabic letters that would otherwise be joined.
  /(?<=[\u0626\u0628\u062a-\u062e\u0633-\u0647\u0649\u064a\u0678-\u0687\u069a-\u06bf\u06cc\u06ce]\p{Mn}?)\u200c(?=[\p{sc=Arab}&&\p{L}])/v
    .source,
];

/**
 * @typedef {(text: string, replace: (character: string, index: number) => string) => string} Replacer
 *
 * @param {RegExp} suspect
 * @param {string[]} usual patterns whose matches are left alone
 * @returns {Replacer}
 */
function replacer(suspect, usual) {
  const pattern = new RegExp(`(${usual.join("|")})|${suspect.source}`, "gv");
  // The whole pattern is slow, and most texts don't need it.
  return (text, replace) =>
    suspect.test(text) ? text.replace(pattern, (match, kept, index) => kept ?? replace(match, index)) : text;
}

/** Replaces each character of a value that a reader would miss. */
export const replaceHiddenInValue = replacer(INVISIBLE, USUAL_IN_VALUES);

/** Replaces each character of a key that a reader would miss, or take for another one. */
export const replaceHiddenInKey = replacer(
  new RegExp(String.raw`[\p{C}${INVISIBLE.source}${OTHER_SPACE.source}]`, "v"),
  USUAL_IN_KEYS,
);

/**
 * @param {string} character
 * @returns {string} its name, as in "U+00A0"
 */
export function codePoint(character) {
  return `U+${character.codePointAt(0).toString(16).toUpperCase().padStart(4, "0")}`;
}
