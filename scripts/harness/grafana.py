"""The kinds of panels in our dashboards, as the typed models of Grafana's Foundation SDK."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from grafana_foundation_sdk.cog.encoder import JSONEncoder
from grafana_foundation_sdk.models import common, prometheus, statetimeline, timeseries
from grafana_foundation_sdk.models import dashboard as model
from grafana_foundation_sdk.models import stat as stat_model
from grafana_foundation_sdk.models import table as table_model

SOURCE = model.DataSourceRef("prometheus", "${source}")
GRID_WIDTH = 24
SHARE = "percentunit"
Override = model.DashboardFieldConfigSourceOverrides


def colours(lowest: str, *steps: tuple[float, str]) -> model.ThresholdsConfig:
    """The colour of the lowest values, and each further one from its threshold on."""
    thresholds = [model.Threshold(None, lowest), *(model.Threshold(*step) for step in steps)]
    return model.ThresholdsConfig(model.ThresholdsMode.ABSOLUTE, thresholds)


NEUTRAL = colours("text")


@dataclass
class Value:
    """A query, and how its result is shown. In a graph, `name` is the legend."""

    name: str
    query: str
    unit: str = "short"
    colours: model.ThresholdsConfig = NEUTRAL

    def config(self) -> model.FieldConfig:
        config = model.FieldConfig(unit=self.unit, thresholds=self.colours)
        if self.unit == SHARE:
            config.min_val, config.max_val = 0, 1
        return config


def targets(values: Sequence[Value], is_instant: bool, is_table: bool) -> list[prometheus.Dataquery]:
    return [
        prometheus.Dataquery(
            value.query,
            instant=is_instant,
            range_val=not is_instant,
            format_val=prometheus.PromQueryFormat.TABLE if is_table else None,
            legend_format=value.name,
            ref_id=chr(ord("A") + index),
            datasource=SOURCE,
        )
        for index, value in enumerate(values)
    ]


def panel(kind: str, title: str, about: str, values: Sequence[Value], width: int, height: int) -> model.Panel:
    return model.Panel(
        kind,
        title=title,
        description=about,
        datasource=SOURCE,
        # With a range, a number would keep the last value of what has died.
        targets=[*targets(values, is_instant=kind in ("stat", "table"), is_table=kind == "table")],
        grid_pos=model.GridPos(w=width, h=height),
    )


def override(field: str, properties: Mapping[str, object]) -> Override:
    return Override(
        model.MatcherConfig("byName", field), [model.DynamicConfigValue(*pair) for pair in properties.items()]
    )


def stat(value: Value, about: str = "", empty: str = "unknown", width: int = 6) -> model.Panel:
    """One current number."""
    config = value.config()
    # Otherwise, a missing value has the colour of the lowest ones.
    missing = model.DashboardSpecialValueMapOptions(
        model.SpecialValueMatch.NULL_AND_NAN, model.ValueMappingResult(empty, "text")
    )
    config.mappings = [model.SpecialValueMap(missing)]
    result = panel("stat", value.name, about, [value], width, 4)
    result.field_config = model.FieldConfigSource(config)
    result.options = stat_model.Options(
        common.BigValueGraphMode.NONE, reduce_options=common.ReduceDataOptions(calcs=["last"])
    )
    return result


def graph(title: str, *values: Value, about: str = "", good: str = "", bad: Sequence[str] = ()) -> model.Panel:
    """Lines over time. If a series is `good`, it alone is green."""

    def fixed(colour: str) -> dict[str, object]:
        return {"color": model.FieldColor(model.FieldColorModeId.FIXED, colour)}

    config = values[0].config()
    config.no_value = "none"
    config.custom = common.GraphFieldConfig(fill_opacity=5, axis_soft_min=0)
    overrides = [override(name, fixed("red")) for name in bad]
    if good:
        config.color = model.FieldColor(model.FieldColorModeId.SHADES, "orange")
        overrides.append(override(good, fixed("green")))
    result = panel("timeseries", title, about, values, 8, 7)
    result.field_config = model.FieldConfigSource(config, overrides)
    result.options = timeseries.Options(
        legend=common.VizLegendOptions(show_legend=True),
        tooltip=common.VizTooltipOptions(common.TooltipDisplayMode.MULTI, common.SortOrder.DESCENDING),
    )
    return result


def timeline(title: str, value: Value) -> model.Panel:
    """A band for each series, in the colours of its values."""
    config = value.config()
    config.color = model.FieldColor(model.FieldColorModeId.THRESHOLDS)
    result = panel("state-timeline", title, "", [value], 8, 7)
    result.field_config = model.FieldConfigSource(config)
    # Merged values would hide their numbers from the tooltip.
    result.options = statetimeline.Options(show_value=common.VisibilityMode.NEVER, merge_values=False)
    return result


def table(
    title: str,
    labels: Sequence[str],
    *columns: Value,
    about: str = "",
    value_texts: Mapping[str, tuple[str, str]] | None = None,
    height: int = 8,
) -> model.Panel:
    """A row for each combination of `labels`, the lowest values first. A column without a name only selects rows.

    `value_texts` has a text and a colour for each value of the first label.
    """
    fields = {
        f"Value #{chr(ord('A') + index)}" if columns[1:] else "Value": column for index, column in enumerate(columns)
    }
    names = {field: column.name for field, column in fields.items() if column.name}
    coloured = {"custom.cellOptions": common.TableColorTextCellOptions()}
    overrides = [
        override(column.name, {"unit": column.unit, "thresholds": column.colours, **coloured})
        for column in columns
        if column.name
    ]
    if value_texts:
        texts = model.ValueMap({value: model.ValueMappingResult(*mapping) for value, mapping in value_texts.items()})
        overrides.append(override(labels[0], {"mappings": [texts], "custom.minWidth": 600, **coloured}))
    order = {name: index for index, name in enumerate([*labels, *names])}
    result = panel("table", title, about, columns, GRID_WIDTH, height)
    result.field_config = model.FieldConfigSource(model.FieldConfig(no_value="-", thresholds=NEUTRAL), overrides)
    result.transformations = [
        model.DataTransformerConfig("merge", options={}),
        model.DataTransformerConfig("filterFieldsByName", options={"include": {"names": [*order]}}),
        model.DataTransformerConfig("organize", options={"indexByName": order, "renameByName": names}),
    ]
    result.options = table_model.Options(sort_by=[common.TableSortByFieldState(name) for name in [*names.values()][:2]])
    return result


def variable(name: str, query: str, has_all: bool = True) -> model.VariableModel:
    return model.VariableModel(
        model.VariableType.QUERY,
        name,
        query={"query": query, "refId": name},
        datasource=SOURCE,
        refresh=model.VariableRefresh.ON_TIME_RANGE_CHANGED,
        sort=model.VariableSort.ALPHABETICAL_ASC,
        multi=has_all,
        include_all=has_all,
        all_value=".*" if has_all else None,
        current=model.VariableOption(text=["All"], value=["$__all"]) if has_all else None,
    )


def dashboard(uid: str, title: str, variables: Sequence[model.VariableModel], panels: Sequence[model.Panel]) -> str:
    """The JSON of a dashboard, whose panels fill its rows from the left."""
    left = top = bottom = 0
    for number, each in enumerate(panels, 1):
        position = each.grid_pos
        assert position
        if left + position.w > GRID_WIDTH:
            left, top = 0, bottom
        each.id_val, position.x, position.y = number, left, top
        left, bottom = left + position.w, max(bottom, top + position.h)
    source = model.VariableModel(model.VariableType.DATASOURCE, "source", "data source", query="prometheus")
    link = model.DashboardLink(
        "P2P Core", model.DashboardLinkType.DASHBOARDS, tags=["p2p"], include_vars=True, keep_time=True
    )
    result = model.Dashboard(
        uid=uid,
        title=title,
        tags=["p2p"],
        refresh="30s",
        time=model.DashboardDashboardTime("now-1h"),
        links=[link],
        templating=model.DashboardDashboardTemplating([source, *variables]),
        panels=[*panels],
    )
    return JSONEncoder(indent=1).encode(result) + "\n"
