"""Rewrites each page of the documentation whose generated text is out of date."""

from scripts.reference.pages import ROOT, stale_pages

for page, text in stale_pages().items():
    print(f"writing {page.relative_to(ROOT)}")
    page.write_text(text, encoding="utf-8")
